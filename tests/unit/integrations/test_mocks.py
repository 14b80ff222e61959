"""Tests that mocks, cassettes and hooks see the URL that the application has called.

Each test imports its mock library itself, because '.ci/full floors' does not install them.
"""

from importlib import import_module
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from tests.support.callers import CALLERS, caller
from tests.support.replicas import replicas
from tests.support.waiting import TIMEOUT_S
from waypost.integrations.aiohttp import balanced

pytestmark = pytest.mark.slow

URL = "http://orders/items"


@pytest.mark.parametrize("url", [URL, "https://orders/items"])
@pytest.mark.parametrize("name", ["httpx", "httpx async"])
async def test_respx_matches_the_name(name: str, url: str) -> None:
    with import_module("respx").mock() as mock:
        mock.get(url).respond(201, text="mocked")
        async with replicas(count=0, dead=1) as servers, caller(name, servers.balancer()) as call:
            assert await call("GET", url) == (201, "mocked")


async def test_responses_matches_the_name_and_timeout() -> None:
    responses = import_module("responses")
    has_timeout = responses.matchers.request_kwargs_matcher({"timeout": TIMEOUT_S})
    async with replicas(count=0, dead=1) as servers, caller("requests", servers.balancer()) as call:
        with responses.RequestsMock() as mock:
            mock.get(URL, body="mocked", match=[has_timeout])
            assert await call("GET", URL) == (200, "mocked")


@pytest.mark.parametrize("name", CALLERS)
async def test_cassette_replays_with_another_instance(name: str, tmp_path: Path) -> None:
    vcr = import_module("vcr")
    async with replicas("chunks", count=1) as real, replicas(count=0, dead=1) as dead:
        for servers, mode in (real, "once"), (dead, "none"):
            with vcr.use_cassette(tmp_path / "tape.yaml", record_mode=mode) as cassette:
                async with caller(name, servers.balancer()) as call:
                    assert await call("GET", URL) == (200, "a")
            assert [request.uri for request in cassette.requests] == [URL]


async def test_later_aiohttp_middleware_sees_the_name() -> None:
    urls = []

    async def trace(request: Any, handler: Any) -> Any:
        urls.append(str(request.url))
        return await handler(request)

    async with (
        replicas("500") as servers,
        aiohttp.ClientSession(middlewares=[balanced(servers.balancer()), trace]) as session,
        session.get(URL) as response,
    ):
        assert [*urls, str(response.request_info.url)] == [URL] * 3
