"""The other registries' APIs follow the split of another site."""

import asyncio

import grpc
import pytest
from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest, DiscoveryResponse

from tests.compat.consul.unit.blocking import index_of
from tests.support.dig import hosts
from tests.support.sites import SPILLING, SiteNetwork, add, catch_up, picks, split, watched
from tests.support.waiting import wait_until
from waypost._compat.xds.resources import EDS
from waypost._compat.xds.server import SERVICE

pytestmark = [pytest.mark.slow, pytest.mark.needs("consul", "nacos", "xds")]


REMOTE = (
    "/v1/health/service/orders?passing&dc=b",
    "/v1/health/service/orders.b?passing",
    "orders.service.b.waypost",
)


async def test_every_api_follows_the_split_of_the_other_site(network: SiteNetwork) -> None:
    b = await network.site("b")
    await split(b, old=100, new=0)
    link = await network.relay(b)
    a = await network.site("a", b=link.address)
    await split(a, old=0, new=100)
    await add(b, old=1, new=2)
    await catch_up(a)
    client = await network.client(a)
    services = [await watched(client, name) for name in ("orders", "orders.b")]

    async def expect(number: str) -> None:
        await wait_until(lambda: all(set(picks(s)) == {number} for s in services), "the picks")
        for name in (*REMOTE, *SPILLING):
            assert await hosts(a, name) == number, name
        for name in ("orders", "orders.b"):
            listed = await a.request(f"/nacos/v1/ns/instance/list?serviceName={name}")
            assert [h["ip"][-1] for h in listed.json()["hosts"] if h["weight"]] == [number]

    await expect("1")
    await split(b, old=0, new=100)
    await expect("2")
    await split(b, old=100)
    await expect("1")
    link.cut()
    await wait_until(lambda: a.registry.status().sites[0].unready_reason, "the link is down")
    await expect("1")
    assert (await a.request("/api/v1/splits/orders.b")).json()["shares"] == {"old": 100}
    assert (await a.request("/api/v1/splits/orders")).json()["shares"] == {"old": 0, "new": 100}


@pytest.mark.parametrize("query", ["orders?passing", "orders?passing&dc=b"])
async def test_remote_split_wakes_a_blocking_query(network: SiteNetwork, query: str) -> None:
    b = await network.site("b")
    await add(b, old=1, new=2)
    await split(b, old=100)
    a = await network.site("a", b=b.native_address)
    path = f"/v1/health/service/{query}"
    blocked = asyncio.create_task(hosts(a, f"{path}&index={await index_of(a, path)}"))

    await b.features.routing.clear("orders")

    assert await blocked == "12"


async def test_remote_split_is_pushed_to_xds_clients(network: SiteNetwork) -> None:
    b = await network.site("b")
    await add(b, old=1, new=2)
    a = await network.site("a", b=b.native_address)
    request = DiscoveryRequest(type_url=EDS, resource_names=["orders.b"])
    async with grpc.aio.insecure_channel(a.addresses["xds"]) as channel:
        call = channel.stream_stream(f"/{SERVICE}/StreamAggregatedResources")()

        async def read() -> list[str]:
            await call.write(request.SerializeToString())
            response = DiscoveryResponse.FromString(await call.read())
            request.version_info, request.response_nonce = response.version_info, response.nonce
            groups = ClusterLoadAssignment.FromString(response.resources[0].value).endpoints
            first = (each for group in groups if not group.priority for each in group.lb_endpoints)
            return sorted(each.endpoint.address.socket_address.address for each in first)

        assert await read() == ["127.0.0.1", "127.0.0.2"]
        await split(b, new=100)
        assert await read() == ["127.0.0.2"]
