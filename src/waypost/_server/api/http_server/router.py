"""Match request paths to routes.

Paths use OpenAPI syntax, where ``{name}`` matches one segment. A parameter can be given its own
regular expression, for example to match several segments or an empty string.
"""

import re
from collections.abc import Iterable, Mapping
from functools import cached_property
from typing import Any, Final

import msgspec

_PARAMETER: Final = re.compile(r"{(\w+)}")
_SEGMENT: Final = "[^/]++"  # The possessive quantifier avoids useless backtracking.


class Route[Handler](msgspec.Struct, frozen=True):
    method: str
    path: str
    handler: Handler


AnyRoute = Route[Any]


class PathRoutes[RouteT: AnyRoute]:
    """The routes that share one path, keyed by method."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.methods: dict[str, RouteT] = {}
        self.names: list[str] = _PARAMETER.findall(path)
        _, _, last_segment = path.rpartition("/")
        # The last segment of every path that matches, or None if that segment has a parameter.
        self.ending = None if "{" in last_segment else last_segment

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


class _Matcher[RouteT: AnyRoute]:
    """Tries paths with parameters in order, with one regular expression."""

    def __init__(self, resources: list[PathRoutes[RouteT]], patterns: Mapping[str, str]) -> None:
        self._pattern = "|".join(resource.pattern(patterns) for resource in resources)
        # Each path's routes and the group of each parameter, by the last of those groups.
        self.by_last_group: dict[int, tuple[PathRoutes[RouteT], list[tuple[str, int]]]] = {}
        last_group = 0
        for resource in resources:
            groups = [(name, group) for group, name in enumerate(resource.names, last_group + 1)]
            last_group += len(groups)
            self.by_last_group[last_group] = resource, groups

    @cached_property
    def expression(self) -> re.Pattern[str]:
        """The expression, which is compiled on first use to keep the start of a node fast."""
        return re.compile(self._pattern, re.DOTALL)


class Router[RouteT: AnyRoute]:
    """The route table of one API.

    Paths without parameters have the highest priority, followed by the paths with the longest
    literal prefix. Ties are resolved in definition order.
    """

    def __init__(
        self, routes: Iterable[RouteT], patterns: Mapping[str, str] = frozendict()
    ) -> None:
        """Create a router. ``patterns`` maps parameter names to expressions without groups."""
        self.resources: dict[str, PathRoutes[RouteT]] = {}
        for route in routes:
            resource = self.resources.setdefault(route.path, PathRoutes(route.path))
            assert route.method not in resource.methods, route
            resource.methods[route.method] = route

        self._plain = {
            path: resource for path, resource in self.resources.items() if not resource.names
        }
        with_parameters = [resource for resource in self.resources.values() if resource.names]
        # The longest literal prefix comes first.
        with_parameters.sort(key=lambda resource: -resource.path.index("{"))

        # Trying every path is slow, and a request's last segment rules out most of them.
        self._by_ending = {
            ending: _Matcher(
                [resource for resource in with_parameters if resource.ending in (ending, None)],
                patterns,
            )
            for ending in {None, *(resource.ending for resource in with_parameters)}
        }

    def find(self, path: str) -> tuple[PathRoutes[RouteT], dict[str, str]] | None:
        """Return the routes that match a path and the path parameters, or None if none match."""
        resource = self._plain.get(path)
        if resource is not None:
            return resource, {}

        matcher = self._by_ending.get(path.rpartition("/")[2]) or self._by_ending[None]
        match = matcher.expression.fullmatch(path)
        if match is None or match.lastindex is None:
            return None
        resource, groups = matcher.by_last_group[match.lastindex]
        return resource, {name: match[group] for name, group in groups}


def with_heads[RouteT: AnyRoute](routes: Iterable[RouteT]) -> list[RouteT]:
    """Return the routes plus a HEAD route for each GET route, using the same handler."""
    routes = list(routes)
    gets = [route for route in routes if route.method == "GET"]
    return routes + [msgspec.structs.replace(route, method="HEAD") for route in gets]
