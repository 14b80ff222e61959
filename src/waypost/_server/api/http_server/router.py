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

    __slots__ = ("methods", "names", "path")

    def __init__(self, path: str) -> None:
        self.path = path
        self.methods: dict[str, _Route] = {}
        self.names: list[str] = _PARAMETER.findall(path)

    def pattern(self, patterns: Mapping[str, str]) -> str:
        """Return the regular expression for the path, with one group for each parameter."""
        # The items at odd positions are parameter names, and the others are literal text.
        parts = _PARAMETER.split(self.path)
        expression = ""
        for position, part in enumerate(parts):
            is_parameter = position % 2 == 1
            if is_parameter:
                expression += f"({patterns.get(part, _SEGMENT)})"
            else:
                expression += re.escape(part)
        return expression


class Router(Generic[_Route]):
    """The route table of one API.

    Paths without parameters have the highest priority, followed by the paths with the longest
    literal prefix. Ties are resolved in definition order.
    """

    def __init__(
        self, routes: Iterable[_Route], patterns: Mapping[str, str] = _NO_PATTERNS
    ) -> None:
        """Create a router. ``patterns`` maps parameter names to expressions without groups."""
        self.resources: dict[str, PathRoutes[_Route]] = {}
        for route in routes:
            resource = self.resources.setdefault(route.path, PathRoutes(route.path))
            assert route.method not in resource.methods, route
            resource.methods[route.method] = route

        self._plain: dict[str, PathRoutes[_Route]] = {}
        with_parameters: list[PathRoutes[_Route]] = []
        for path, resource in self.resources.items():
            if resource.names:
                with_parameters.append(resource)
            else:
                self._plain[path] = resource
        # The longest literal prefix comes first.
        with_parameters.sort(key=lambda resource: -resource.path.index("{"))

        # One expression tries all paths. The last group that matched identifies the path.
        expression = "|".join(resource.pattern(patterns) for resource in with_parameters)
        self._match = re.compile(expression, re.DOTALL).fullmatch

        self._by_last_group: dict[int | None, tuple[PathRoutes[_Route], int]] = {}
        """The routes of each path with parameters, and the number of groups before its own."""
        groups_before = 0
        for resource in with_parameters:
            last_group = groups_before + len(resource.names)
            self._by_last_group[last_group] = resource, groups_before
            groups_before = last_group

    def find(self, path: str) -> tuple[PathRoutes[_Route], dict[str, str]] | None:
        """Return the routes that match a path and the path parameters, or None if none match."""
        resource = self._plain.get(path)
        if resource is not None:
            return resource, {}

        match = self._match(path)
        if match is None or match.lastindex is None:
            return None
        resource, groups_before = self._by_last_group[match.lastindex]
        values = match.groups()[groups_before:]
        return resource, dict(zip(resource.names, values))  # noqa: B905


def with_heads(routes: Iterable[_Route]) -> list[_Route]:
    """Return the routes plus a HEAD route for each GET route, using the same handler."""
    routes = list(routes)
    gets = [route for route in routes if route.method == "GET"]
    return routes + [msgspec.structs.replace(route, method="HEAD") for route in gets]
