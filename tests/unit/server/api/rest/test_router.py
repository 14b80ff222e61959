"""The router finds the route that trying every path in order of priority would find."""

import itertools
import re

from waypost._server.api.http_server.router import Route, Router

PATTERNS = {"name": "[^/]+(?:/[^/]+)?", "rest": ".*"}
PATHS = [  # In order of priority.
    "/a/renew",
    "/a/b/{rest}",
    "/a/{name}/b/{id}/renew",
    "/a/{name}/b/{id}",
    "/a/{name}/",
    "/a/{name}",
    "/a/{name}/renew",
    "/v{id}",
    "/{id}/b",
]


def test_every_short_path_gets_the_first_route_that_matches() -> None:
    router = Router([Route("GET", path, None) for path in PATHS], PATTERNS)
    found: set[str] = set()

    for length in range(1, 6):
        for segments in itertools.product(["a", "b", "renew", "v1", ""], repeat=length):
            path = "/" + "/".join(segments)
            expected = None
            for resource in router.resources.values():
                if match := re.fullmatch(resource.pattern(PATTERNS), path):
                    expected = resource, dict(zip(resource.names, match.groups(), strict=True))
                    found.add(resource.path)
                    break
            assert router.find(path) == expected, path

    assert found == set(PATHS)


def test_router_without_routes_finds_nothing() -> None:
    router = Router[Route[None]](())

    assert [router.find(path) for path in ("", "/", "/a")] == [None, None, None]
