"""All APIs report the instances at other sites consistently."""

import asyncio

import dns.asyncquery
import dns.message
import dns.rcode
import grpc
import pytest
from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest, DiscoveryResponse

from tests.compat.consul.unit.blocking import index_of
from tests.support.dig import dig, hosts
from tests.support.nacos_peer import Peer, ports
from tests.support.nodes import LocalServer
from tests.support.sites import SiteNetwork
from tests.support.waiting import wait_until
from tests.unit.server.api.containers import sizes
from waypost._compat.consul import spill_over
from waypost._compat.consul.blocking_queries import Waits
from waypost._compat.xds.resources import EDS
from waypost._compat.xds.server import SERVICE

pytestmark = [pytest.mark.slow, pytest.mark.needs("consul", "eureka", "nacos", "xds")]


SPILLING = (
    "/nacos/v1/ns/instance/list?serviceName=orders",
    "/api/v1/services/orders",
    "/v1/health/service/orders?passing",
    "/v1/catalog/service/orders",
    "/eureka/apps",
    "/eureka/apps/ORDERS",
    "/eureka/vips/orders",
    "orders.service.waypost",
)
REMOTE = (
    "/nacos/v1/ns/instance/list?serviceName=orders.b",
    "/api/v1/services/orders.b",
    "/api/v1/services/orders?site=b",
    "/v1/health/service/orders?dc=b&consistent",
    "/v1/health/service/orders.b",
    "/v1/catalog/nodes?dc=B",
    "/eureka/apps/ORDERS.B",
    "/prometheus/sd?site=b",
    "orders.service.b.waypost",
    "orders.service.b.dc.consul",
    "orders.b.service.waypost",
)
LOCAL = (
    "/nacos/v1/ns/instance/list?serviceName=orders.a",
    "/api/v1/services/orders.a",
    "/api/v1/services/orders?site=a",
    "/v1/health/service/orders?dc=a",
    "/prometheus/sd",
    "orders.service.a.waypost",
)


async def wait_for_hosts(site: LocalServer, path: str, expected: str) -> None:
    async def has_hosts() -> bool:
        return await hosts(site, path) == expected

    await wait_until(has_hosts, f"{path} lists the hosts {expected}")


async def test_every_api_prefers_the_local_site_and_spills_over(network: SiteNetwork) -> None:
    a, b, _ = await network.pair()

    async def expect(local: str, remote: str) -> None:
        expected = dict.fromkeys(SPILLING, local or remote) | {
            "/eureka/apps?regions=b,x": local + remote
        }
        expected |= dict.fromkeys(REMOTE, remote) | dict.fromkeys(LOCAL, local)
        await a.request("/api/v1/services/orders.b?consistency=linearizable")
        assert {name: await hosts(a, name) for name in expected} == expected

    await expect("1", "2")
    await a.registry.deregister("orders", "near")
    await expect("", "2")
    await b.register("orders", "far", host="127.0.0.3")
    await expect("", "3")
    assert "3" in await hosts(a, "/eureka/apps/delta")
    await a.register("orders", "far", host="127.0.0.1")
    await expect("1", "3")


async def test_query_for_a_site_that_was_never_reached_fails(network: SiteNetwork) -> None:
    a = await network.site("a", b=(await network.relay()).address)

    lists = {"/eureka/apps"}

    for name in {*REMOTE, *SPILLING, "/api/v1/watch?service=orders"} - lists:
        if name[0] == "/":
            async with a.client.stream("GET", name) as response:
                assert response.status_code >= 500, name
        else:
            assert (await dig(a, name)).rcode() == dns.rcode.SERVFAIL, name
    await a.request("/api/v1/services?site=b", 503)
    peer = await Peer.connect(a.addresses["nacos"])
    network.callback(peer.transport.abort)
    for read in (peer.find, peer.subscribe):
        with pytest.raises(AssertionError, match="site b"):
            await read("orders")
    assert (await dig(a, "orders.service.a.waypost")).rcode() == dns.rcode.NXDOMAIN

    await a.register("orders", "near", host="127.0.0.1")
    assert {await hosts(a, name) for name in (*SPILLING, *LOCAL)} == {"1"}
    assert (await dig(a, "tag.orders.service.waypost")).rcode() == dns.rcode.NXDOMAIN


async def test_missing_site_does_not_hide_a_local_removal(network: SiteNetwork) -> None:
    a = await network.site("a", b=(await network.relay()).address)
    await a.register("orders", "near", host="127.0.0.1")
    assert await hosts(a, "orders.service.waypost") == "1"

    await a.registry.deregister("orders", "near")

    await assert_orders_is_empty(a)


async def test_node_stops_waiting_for_a_site_that_stays_down(network: SiteNetwork) -> None:
    a = await network.site("a", b=(await network.relay()).address)
    assert (await dig(a, "orders.service.waypost")).rcode() == dns.rcode.SERVFAIL
    assert a._site_links is not None
    (site,) = a._site_links.sites

    site.awaited_until_s = 0

    await assert_orders_is_empty(a)
    assert (await dig(a, "orders.service.b.waypost")).rcode() == dns.rcode.SERVFAIL


async def assert_orders_is_empty(site: LocalServer) -> None:
    for name in SPILLING:
        if name[0] == "/":
            assert (await site.client.get(name)).status_code < 500, name
        else:
            assert (await dig(site, name)).rcode() == dns.rcode.NXDOMAIN
        assert await hosts(site, name) == "", name


async def test_eureka_lists_local_instances_while_a_region_is_missing(network: SiteNetwork) -> None:
    a = await network.site("a", b=(await network.relay()).address)
    await a.register("orders", "near", host="127.0.0.1")

    response = await a.client.get("/eureka/apps?regions=b")

    assert response.status_code == 200
    assert "ORDERS" in response.text


async def test_xds_client_keeps_its_endpoints_until_a_site_is_copied(network: SiteNetwork) -> None:
    b, link = await network.site("b"), await network.relay()
    a = await network.site("a", b=link.address)
    await a.register("pay", "near")
    request = DiscoveryRequest(type_url=EDS, resource_names=["orders", "pay"], version_info="7")
    async with grpc.aio.insecure_channel(a.addresses["xds"]) as channel:
        call = channel.stream_stream(f"/{SERVICE}/StreamAggregatedResources")()

        async def read() -> list[str]:
            await call.write(request.SerializeToString())
            response = DiscoveryResponse.FromString(await call.read())
            request.response_nonce = response.nonce
            return [
                ClusterLoadAssignment.FromString(r.value).cluster_name for r in response.resources
            ]

        assert await read() == ["pay"]
        link.switch(b.native_address)
        assert await read() == ["orders"]


async def test_consul_api_only_reads_services_of_another_datacenter(network: SiteNetwork) -> None:
    a, b, _ = await network.pair()
    revisions = a.registry.unfiltered.revision, b.registry.unfiltered.revision
    node = {"Node": "n", "Address": "127.0.0.9"}

    assert (await a.request("/v1/catalog/datacenters")).json() == ["a", "b"]
    assert (await a.request("/v1/catalog/service/orders?dc=b")).json()[0]["Datacenter"] == "b"
    for path in ("kv/k", "catalog/register", "session/create"):
        await a.request(f"/v1/{path}?dc=b", 500, method="PUT", json=node)
    await a.request("/v1/catalog/register", 500, method="PUT", json=node | {"Datacenter": "b"})
    await a.request("/v1/kv/k?dc=b", 500)
    assert (a.registry.unfiltered.revision, b.registry.unfiltered.revision) == revisions


async def test_blocking_query_wakes_for_changes_at_each_site(
    network: SiteNetwork, monkeypatch: pytest.MonkeyPatch
) -> None:
    all_waits, hold = set[Waits](), Waits.hold  # Each datacenter has its own Waits.
    monkeypatch.setattr(Waits, "hold", lambda self, *args: all_waits.add(self) or hold(self, *args))
    a, b, _ = await network.pair()
    orders = "/v1/health/service/orders?passing"
    for path, change, expected in (
        (orders, lambda: a.registry.set_health("orders", "near", "critical"), "far"),
        (orders, lambda: b.register("orders", "second"), "second"),
        (f"{orders}&dc=b", lambda: b.register("orders", "third"), "third"),
        (orders, lambda: a.registry.set_health("orders", "near", "passing"), "near"),
        ("/v1/health/service/pay?passing", lambda: b.register("pay", "first"), "first"),
        ("/v1/health/service/pay?passing", lambda: b.registry.deregister("pay", "first"), "[]"),
        ("/v1/catalog/services?dc=b", lambda: b.register("stock", "s"), "stock"),
    ):
        index = await index_of(a, path)
        waiting = asyncio.create_task(a.request(f"{path}&index={index}"))
        await wait_until(lambda: any(map(len, all_waits)), f"{path} is blocked")
        await change()
        response = await waiting
        assert expected in response.text
        assert index < int(response.headers["x-consul-index"]) < 2**53


async def test_unused_indexes_of_remote_services_are_freed(
    network: SiteNetwork, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spill_over, "UNUSED_S", 0)
    a, b, _ = await network.pair()
    path = "ConsulState.timed_indexes"
    await a.request("/v1/status/leader")  # The first request builds the API.
    before = sizes(a)[path]
    await b.register("job", "only", host="127.0.0.1")
    await wait_for_hosts(a, "/v1/health/service/job", "1")

    await wait_until(lambda: sizes(a)[path] == before > 0, "the index has been freed")


async def test_consul_index_is_equal_at_nodes_with_different_copies(
    network: SiteNetwork,
) -> None:
    first, b, link = await network.pair()
    for port in range(1, 10):
        await b.register("pay", "p", port=port)
    await first.request("/v1/health/service/pay?dc=b&consistent")
    replacement = await network.site("b")
    await replacement.register("pay", "p", host="127.0.0.3")
    link.switch(replacement.native_address)
    await wait_for_hosts(first, "/v1/health/service/pay", "3")
    second = await network.site("a", b=link.address)

    for path in ("/v1/health/service/pay?dc=b", "/v1/health/service/pay?passing"):
        for one, other in ((first, second), (second, first)):
            index = (await one.request(path)).headers["x-consul-index"]
            moved = await other.request(f"{path}&index={index}&wait=10ms")
            assert moved.headers["x-consul-index"] == index


async def test_xds_reports_the_site_as_the_region(network: SiteNetwork) -> None:
    a, b, _ = await network.pair()
    reported: dict[str, list[tuple[str, int]]] = {}
    request = DiscoveryRequest(type_url=EDS, resource_names=["orders", "orders.b"])
    async with grpc.aio.insecure_channel(a.addresses["xds"]) as channel:
        call = channel.stream_stream(f"/{SERVICE}/StreamAggregatedResources")()

        async def read_until(expected: object) -> None:
            while reported != expected:
                await call.write(request.SerializeToString())
                response = DiscoveryResponse.FromString(await call.read())
                request.version_info, request.response_nonce = response.version_info, response.nonce
                for resource in response.resources:
                    each = ClusterLoadAssignment.FromString(resource.value)
                    reported[each.cluster_name] = [
                        (e.locality.region, len(e.lb_endpoints)) for e in each.endpoints
                    ]

        await read_until({"orders": [("", 1)], "orders.b": [("b", 1)]})
        await a.registry.deregister("orders", "near")
        await read_until({"orders": [("b", 1)], "orders.b": [("b", 1)]})
        await b.register("orders", "second", host="127.0.0.3")
        await read_until({"orders": [("b", 2)], "orders.b": [("b", 2)]})


async def test_nacos_subscriber_receives_spill_over_instances(network: SiteNetwork) -> None:
    a, b, _ = await network.pair()
    local, remote = [await Peer.connect(each.addresses["nacos"]) for each in (a, b)]
    for peer in (local, remote):
        network.callback(peer.transport.abort)

    async def read_until(expected: list[int]) -> None:
        while ports(await local.pushed()) != expected:
            pass

    await local.subscribe("G@@Pay")
    await remote.register("G@@Pay", 2)
    await read_until([2])
    await local.register("G@@Pay", 1)
    await read_until([1])
    assert await local.find("G@@Pay.b") == [2]
    assert await local.find("orders", namespace="b") == []
