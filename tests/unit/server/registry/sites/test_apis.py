"""Event streams report the instances at other sites."""

import re

import pytest

from tests.support.sites import SiteNetwork

pytestmark = pytest.mark.slow


async def test_event_stream_of_several_services_accepts_a_site(network: SiteNetwork) -> None:
    a, _, _ = await network.pair()
    async with a.client.stream("GET", "/api/v1/watch?service=orders.b&service=pay") as stream:
        events = (line async for line in stream.aiter_lines() if line.startswith("data:"))
        assert '"far"' in await anext(events)


async def test_event_stream_of_several_services_spills_over(network: SiteNetwork) -> None:
    a, b, _ = await network.pair()
    async with a.client.stream("GET", "/api/v1/watch?service=orders&service=pay") as stream:
        events = (line async for line in stream.aiter_lines() if '"service"' in line)
        assert '"site"' not in await anext(events)
        await b.register("pay", "p")
        assert re.search(r'"near".*"site":"b"', await anext(events))


@pytest.mark.parametrize("query", ["pay", "pay.b", "pay&service=other"])
async def test_event_stream_follows_a_remote_rollback(network: SiteNetwork, query: str) -> None:
    a, b, _ = await network.pair()
    for version in "12":
        await b.register("pay", version, version=version)
    async with a.client.stream("GET", f"/api/v1/watch?service={query}") as stream:
        lines = (line async for line in stream.aiter_lines() if line.count('"role"') == 2)
        roles = (re.findall(r'"role":"(\w+)"', line) async for line in lines)
        assert await anext(roles) == ["serving", "serving"]
        await b.features.routing.set_split("pay", {"1": 100})
        assert await anext(roles) == ["serving", "spare"]
