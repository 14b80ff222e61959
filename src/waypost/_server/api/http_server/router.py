"""Finds the route of a request: which handler answers a method at a path.

A path is written as in OpenAPI: ``{name}`` stands for one segment.  What may stand there instead,
more than a segment or nothing, is told to the router by the parameter's name.
"""

import re
from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Any, Final, Generic, TypeVar

import msgspec

_Handler = TypeVar("_Handler")
_PARAMETER: Final = re.compile(r"{(\w+)}")
_SEGMENT: Final = "[^/]++"  # possessive: there is nothing to gain by a shorter one
_NO_PATTERNS: Final[Mapping[str, str]] = MappingProxyType({})


class Route(msgspec.Struct, Generic[_Handler], frozen=True):
    """One method at one path, and its handler."""

    method: str
    path: str
    handler: _Handler


AnyRoute = Route[Any]
_Route = TypeVar("_Route", bound=AnyRoute)


class PathRoutes(Generic[_Route]):
    """One path, and its routes by method."""

    __slots__ = ("methods", "path", "pattern")

    def __init__(self, path: str, patterns: Mapping[str, str]) -> None:
        self.path = path
        self.methods: dict[str, _Route] = {}
        pattern = ""
        for position, part in enumerate(_PARAMETER.split(path)):  # text and names by turns
            is_name = position % 2
            pattern += f"(?P<{part}>{patterns.get(part, _SEGMENT)})" if is_name else re.escape(part)
        self.pattern = re.compile(pattern, re.DOTALL)


class Router(Generic[_Route]):
    """All routes of a door.

    A path without parameters comes first, then those with the longest text before their first
    parameter, and among these the one that was given first.
    """

    def __init__(
        self, routes: Iterable[_Route], patterns: Mapping[str, str] = _NO_PATTERNS
    ) -> None:
        """``patterns``: regular expressions of parameters that are not one segment, by name."""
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
        """Look up what is served at a path, and its parameters there."""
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
    """These routes, and HEAD wherever there is GET: it is answered alike, without the body."""
    routes = list(routes)
    gets = [route for route in routes if route.method == "GET"]
    return routes + [msgspec.structs.replace(route, method="HEAD") for route in gets]
