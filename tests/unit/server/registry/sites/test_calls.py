"""Tests for mapping the host of a URL to a service at a specific site."""

import asyncio

import httpx
import pytest

from tests.support.sites import SiteNetwork, ids
from tests.support.waiting import wait_until
from waypost._client.calls.balancer import Balancer
from waypost.integrations.httpx import AsyncTransport

pytestmark = pytest.mark.slow


@pytest.mark.blocked_hosts("web.a", "web.b")
async def test_url_host_can_name_a_site(network: SiteNetwork) -> None:
    a, b, _ = await network.pair()
    for site in (a, b):
        port = int(site.http_address.rpartition(":")[2])
        await site.register("web", "w", host="127.0.0.1", port=port)
    await a.request("/api/v1/services/web.b?consistency=linearizable")
    transport = AsyncTransport(Balancer(await network.client(a)))

    async with httpx.AsyncClient(transport=transport, headers={"host": "localhost"}) as http:
        for host, site in (("web.b", b), ("web.a", a), ("web", a), ("web.b.waypost", b)):
            status = await http.get(f"http://{host}/api/v1/status")
            assert status.json()["cluster"] == site.registry.status().cluster


async def test_public_host_name_is_not_mapped_to_a_service(network: SiteNetwork) -> None:
    eu = await network.site("eu")
    for service in ("europa", "cloud/example"):
        await eu.register(service, "one")
    balancer = Balancer(await network.client(await network.site("a", eu=eu.native_address)))

    for host in ("europa.eu", "example.cloud", "127.0.0.1"):
        assert await balancer._router.find_async(host) is None
    assert await balancer._router.find_async("europa.eu.waypost")


@pytest.mark.blocked_hosts("orders.b")
async def test_site_names_are_learned_after_a_late_connect(network: SiteNetwork) -> None:
    a, _, _ = await network.pair()
    relay = await network.relay()
    client = await network.client(relay.address)
    balancer = Balancer(client)
    assert await balancer._router.find_async("orders.b") is None

    relay.switch(a.native_address)
    await wait_until(lambda: client._core.site_names == ("a", "b"), "the client knows both sites")

    route = await asyncio.to_thread(balancer._router.find, "orders.b")
    assert route is not None
    assert ids(route.service.records) == ["far"]
    assert Balancer(client, services=["pay"])._router.find("orders.b") is None
