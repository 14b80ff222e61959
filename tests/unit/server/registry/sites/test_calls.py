"""Tests for mapping the host of a URL to a service at a specific site."""

import asyncio

import httpx
import pytest

from tests.unit.server.registry.sites.world import World, ids, until
from waypost.integrations._outbound.balancer import Balancer
from waypost.integrations.httpx import AsyncTransport


@pytest.mark.blocked_hosts("web.a", "web.b")
async def test_a_url_may_name_a_site(world: World) -> None:
    a, b, _ = await world.pair()
    for site in (a, b):
        port = int(site.server.http_address.rpartition(":")[2])
        await site.register("web", "w", host="127.0.0.1", port=port)
    await a.request("/api/v1/services/web.b?consistency=linearizable")
    transport = AsyncTransport(Balancer(await world.client(a)))

    async with httpx.AsyncClient(transport=transport, headers={"host": "localhost"}) as http:
        for host, site in (("web.b", b), ("web.a", a), ("web", a), ("web.b.waypost", b)):
            status = await http.get(f"http://{host}/api/v1/status")
            assert status.json()["cluster"] == site.registry.status().cluster


async def test_no_service_gets_the_calls_for_a_public_name(world: World) -> None:
    eu = await world.site("eu")
    for service in ("europa", "cloud/example"):
        await eu.register(service, "one")
    balancer = Balancer(await world.client(await world.site("a", eu=eu.server.native_address)))

    for host in ("europa.eu", "example.cloud", "127.0.0.1"):
        assert await balancer._router.find_async(host) is None
    assert await balancer._router.find_async("europa.eu.waypost")


@pytest.mark.blocked_hosts("orders.b")
async def test_sites_are_learned_from_a_registry_that_was_away_at_first(world: World) -> None:
    a, _, _ = await world.pair()
    way = await world.relay()
    client = await world.client(way.address)
    balancer = Balancer(client)
    assert await balancer._router.find_async("orders.b") is None

    way.lead_to(a)
    await until(lambda: client._core.site_names, ("a", "b"))

    route = await asyncio.to_thread(balancer._router.find, "orders.b")
    assert route is not None
    assert ids(route.service.records) == ["far"]
    assert Balancer(client, services=["pay"])._router.find("orders.b") is None
