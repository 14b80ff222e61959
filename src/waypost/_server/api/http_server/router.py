"""Match request paths to routes.

Paths use OpenAPI syntax, where ``{name}`` matches one segment. A parameter can be given its own
regular expression, for example to match several segments or an empty string.
"""

import re
from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Any, Final, Generic, TypeVar

import msgspec

_Handler = TypeVar("_Handler")
_PARAMETER: Final = re.compile(r"{(\w+)}")
_SEGMENT: Final = "[^/]++"  # The possessive quantifier avoids useless backtracking.
_NO_PATTERNS: Final[Mapping[str, str]] = MappingProxyType({})


class Route(msgspec.Struct, Generic[_Handler], frozen=True):
    """An HTTP method and path with their handler."""

    method: str
    path: str
    handler: _Handler


AnyRoute = Route[Any]
_Route = TypeVar("_Route", bound=AnyRoute)


class PathRoutes(Generic[_Route]):
    """The routes that share one path, keyed by method."""

    __slots__ = ("methods", "path", "pattern")

    def __init__(self, path: str, patterns: Mapping[str, str]) -> None:
        self.path = path
        self.methods: dict[str, _Route] = {}
        pattern = ""
        # The items at odd positions are parameter names, and the others are literal text.
        for position, part in enumerate(_PARAMETER.split(path)):
            is_name = position % 2
            pattern += f"(?P<{part}>{patterns.get(part, _SEGMENT)})" if is_name else re.escape(part)
        self.pattern = re.compile(pattern, re.DOTALL)


class Router(Generic[_Route]):
    """The route table of one API.

    Paths without parameters have the highest priority, followed by the paths with the longest
    literal prefix. Ties are resolved in definition order.
    """

    def __init__(
        self, routes: Iterable[_Route], patterns: Mapping[str, str] = _NO_PATTERNS
    ) -> None:
        """Create a router. ``patterns`` maps parameter names to custom regular expressions."""
        self.resources: dict[str, PathRoutes[_Route]] = {}
        self._plain: dict[str, PathRoutes[_Route]] = {}
        self._by_start: dict[str, list[PathRoutes[_Route]]] = {}
        for route in routes:
            path = route.path
            resource = self.resources.get(path)
            if resource is None:
                resource = self.resources[path] = PathRoutes(path, patterns)
                start, has_parameters, _ = path.partition("{")
                if has_parameters:
                    self._by_start.setdefault(start, []).append(resource)
                else:
                    self._plain[path] = resource
            assert route.method not in resource.methods, route
            resource.methods[route.method] = route
        self._start_chars_max = max(map(len, self._by_start), default=0)

    def find(self, path: str) -> tuple[PathRoutes[_Route], dict[str, str]] | None:
        """Return the routes that match a path and the path parameters, or None if none match."""
        resource = self._plain.get(path)
        if resource is not None:
            return resource, {}
        end = self._start_chars_max
        while (end := path.rfind("/", 0, end)) >= 0:
            for resource in self._by_start.get(path[: end + 1], ()):
                found = resource.pattern.fullmatch(path)
                if found is not None:
                    return resource, found.groupdict()
        return None


def with_heads(routes: Iterable[_Route]) -> list[_Route]:
    """Return the routes plus a HEAD route for each GET route, using the same handler."""
    routes = list(routes)
    gets = [route for route in routes if route.method == "GET"]
    return routes + [msgspec.structs.replace(route, method="HEAD") for route in gets]
