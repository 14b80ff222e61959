"""All APIs report the instances at other sites consistently."""

import asyncio
import re
from functools import partial

import dns.asyncquery
import dns.message
import dns.rcode
import grpc
import pytest
from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest, DiscoveryResponse

from tests.support.nacos_peer import Peer, ports
from tests.unit.server.api.containers import sizes
from tests.unit.server.api.mounted import Mounted
from tests.unit.server.registry.sites.world import World, until
from waypost._server.api.consul import spill_over
from waypost._server.api.xds.resources import EDS
from waypost._server.api.xds.server import SERVICE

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
THERE = (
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
HERE = (
    "/nacos/v1/ns/instance/list?serviceName=orders.a",
    "/api/v1/services/orders.a",
    "/api/v1/services/orders?site=a",
    "/v1/health/service/orders?dc=a",
    "/prometheus/sd",
    "orders.service.a.waypost",
)


async def dig(site: Mounted, name: str) -> dns.message.Message:
    host, port = site.server.addresses["dns"].split(":")
    return await dns.asyncquery.udp(dns.message.make_query(name, "A"), host, 10, int(port))


async def hosts(site: Mounted, what: str) -> str:
    """The last digits of the addresses in the answer for a path or a DNS name."""
    text = (await site.client.get(what)).text if what[0] == "/" else str(await dig(site, what))
    return "".join(sorted(set(re.findall(r"127\.0\.0\.(\d)", text))))


async def test_every_api_prefers_this_site_spills_over_and_comes_back(world: World) -> None:
    a, b, _ = await world.pair()

    async def expect(here: str, there: str) -> None:
        wanted = dict.fromkeys(SPILLING, here or there) | {"/eureka/apps?regions=b,x": here + there}
        wanted |= dict.fromkeys(THERE, there) | dict.fromkeys(HERE, here)
        await a.request("/api/v1/services/orders.b?consistency=linearizable")
        assert {what: await hosts(a, what) for what in wanted} == wanted

    await expect("1", "2")
    await a.registry.deregister("orders", "near")
    await expect("", "2")
    await b.register("orders", "far", host="127.0.0.3")
    await expect("", "3")
    assert "3" in await hosts(a, "/eureka/apps/delta")
    await a.register("orders", "far", host="127.0.0.1")
    await expect("1", "3")


async def test_asking_for_a_site_that_was_never_reached_is_an_error(world: World) -> None:
    a = await world.site("a", b=(await world.relay()).address)

    lists = {"/eureka/apps"}

    for what in {*THERE, *SPILLING, "/api/v1/watch?service=orders"} - lists:
        if what[0] == "/":
            async with a.client.stream("GET", what) as response:
                assert response.status_code >= 500, what
        else:
            assert (await dig(a, what)).rcode() == dns.rcode.SERVFAIL, what
    await a.request("/api/v1/services?site=b", 503)
    peer = await Peer.connect(a.server.addresses["nacos"])
    world.callback(peer.transport.abort)
    for read in (peer.find, peer.subscribe):
        with pytest.raises(AssertionError, match="site b"):
            await read("orders")
    assert (await dig(a, "orders.service.a.waypost")).rcode() == dns.rcode.NXDOMAIN

    await a.register("orders", "near", host="127.0.0.1")
    assert {await hosts(a, what) for what in (*SPILLING, *HERE)} == {"1"}
    assert (await dig(a, "tag.orders.service.waypost")).rcode() == dns.rcode.NXDOMAIN


async def test_missing_site_does_not_hide_the_removal_of_a_local_instance(world: World) -> None:
    a = await world.site("a", b=(await world.relay()).address)
    await a.register("orders", "near", host="127.0.0.1")
    assert await hosts(a, "orders.service.waypost") == "1"

    await a.registry.deregister("orders", "near")

    await assert_orders_is_empty(a)


async def test_node_stops_waiting_for_a_site_that_stays_down(world: World) -> None:
    a = await world.site("a", b=(await world.relay()).address)
    assert (await dig(a, "orders.service.waypost")).rcode() == dns.rcode.SERVFAIL
    assert a.server._links is not None
    (site,) = a.server._links.sites

    site.awaited_until_s = 0

    await assert_orders_is_empty(a)
    assert (await dig(a, "orders.service.b.waypost")).rcode() == dns.rcode.SERVFAIL


async def assert_orders_is_empty(site: Mounted) -> None:
    for what in SPILLING:
        if what[0] == "/":
            assert (await site.client.get(what)).status_code < 500, what
        else:
            assert (await dig(site, what)).rcode() == dns.rcode.NXDOMAIN
        assert await hosts(site, what) == "", what


async def test_eureka_lists_local_instances_while_a_region_is_missing(world: World) -> None:
    a = await world.site("a", b=(await world.relay()).address)
    await a.register("orders", "near", host="127.0.0.1")

    response = await a.client.get("/eureka/apps?regions=b")

    assert response.status_code == 200
    assert "ORDERS" in response.text


async def test_xds_client_keeps_its_endpoints_until_a_site_is_copied(world: World) -> None:
    b, link = await world.site("b"), await world.relay()
    a = await world.site("a", xds=True, b=link.address)
    await a.register("pay", "near")
    request = DiscoveryRequest(type_url=EDS, resource_names=["orders", "pay"], version_info="7")
    async with grpc.aio.insecure_channel(a.server.addresses["xds"]) as channel:
        call = channel.stream_stream(f"/{SERVICE}/StreamAggregatedResources")()

        async def read() -> list[str]:
            await call.write(request.SerializeToString())
            response = DiscoveryResponse.FromString(await call.read())
            request.response_nonce = response.nonce
            return [
                ClusterLoadAssignment.FromString(r.value).cluster_name for r in response.resources
            ]

        assert await read() == ["pay"]
        link.lead_to(b)
        assert await read() == ["orders"]


async def test_consuls_clients_can_only_read_services_of_another_datacenter(world: World) -> None:
    a, b, _ = await world.pair()
    revisions = a.registry.unfiltered.revision, b.registry.unfiltered.revision
    node = {"Node": "n", "Address": "127.0.0.9"}

    assert (await a.request("/v1/catalog/datacenters")).json() == ["a", "b"]
    assert (await a.request("/v1/catalog/service/orders?dc=b")).json()[0]["Datacenter"] == "b"
    for path in ("kv/k", "catalog/register", "session/create"):
        await a.request(f"/v1/{path}?dc=b", 500, method="PUT", json=node)
    await a.request("/v1/catalog/register", 500, method="PUT", json=node | {"Datacenter": "b"})
    await a.request("/v1/kv/k?dc=b", 500)
    assert (a.registry.unfiltered.revision, b.registry.unfiltered.revision) == revisions


async def test_a_blocking_query_wakes_for_each_site_and_its_index_grows(world: World) -> None:
    a, b, _ = await world.pair()
    orders = "/v1/health/service/orders?passing"
    for path, change, wanted in (
        (orders, lambda: a.registry.set_health("orders", "near", "critical"), "far"),
        (orders, lambda: b.register("orders", "second"), "second"),
        (f"{orders}&dc=b", lambda: b.register("orders", "third"), "third"),
        (orders, lambda: a.registry.set_health("orders", "near", "passing"), "near"),
        ("/v1/health/service/pay?passing", lambda: b.register("pay", "first"), "first"),
        ("/v1/health/service/pay?passing", lambda: b.registry.deregister("pay", "first"), "[]"),
        ("/v1/catalog/services?dc=b", lambda: b.register("stock", "s"), "stock"),
    ):
        index = int((await a.request(path)).headers["x-consul-index"])
        waiting = asyncio.create_task(a.request(f"{path}&index={index}"))
        assert not (await asyncio.wait([waiting], timeout=0.1))[0], wanted
        await change()
        response = await waiting
        assert wanted in response.text
        assert index < int(response.headers["x-consul-index"]) < 2**53


async def test_unused_indexes_of_remote_services_are_freed(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spill_over, "UNUSED_S", 0)
    a, b, _ = await world.pair()
    counts = set[int]()
    for number in range(3):
        await b.register(f"job-{number}", "only", host="127.0.0.1")
        await until(partial(hosts, a, f"/v1/health/service/job-{number}"), "1")
        counts.add(sizes(a.server)["ConsulState.timed_indexes"])

    assert len(counts) == 1
    assert counts != {0}


async def test_a_blocking_query_may_move_between_nodes_whose_copies_began_apart(
    world: World,
) -> None:
    first, b, link = await world.pair()
    for port in range(1, 10):
        await b.register("pay", "p", port=port)
    await first.request("/v1/health/service/pay?dc=b&consistent")
    anew = await world.site("b")
    await anew.register("pay", "p", host="127.0.0.3")
    link.lead_to(anew)
    await until(lambda: hosts(first, "/v1/health/service/pay"), "3")
    second = await world.site("a", b=link.address)

    for path in ("/v1/health/service/pay?dc=b", "/v1/health/service/pay?passing"):
        for one, other in ((first, second), (second, first)):
            index = (await one.request(path)).headers["x-consul-index"]
            moved = await other.request(f"{path}&index={index}&wait=10ms")
            assert moved.headers["x-consul-index"] == index


async def test_an_event_stream_of_several_services_may_name_a_site(world: World) -> None:
    a, _, _ = await world.pair()
    async with a.client.stream("GET", "/api/v1/watch?service=orders.b&service=pay") as stream:
        events = (line async for line in stream.aiter_lines() if line.startswith("data:"))
        assert '"far"' in await anext(events)


async def test_an_event_stream_of_several_services_spills_over(world: World) -> None:
    a, b, _ = await world.pair()
    async with a.client.stream("GET", "/api/v1/watch?service=orders&service=pay") as stream:
        events = (line async for line in stream.aiter_lines() if '"service"' in line)
        assert '"site"' not in await anext(events)
        await b.register("pay", "p")
        assert re.search(r'"near".*"site":"b"', await anext(events))


async def test_xds_tells_the_site_as_the_region_of_a_locality(world: World) -> None:
    a, b, _ = await world.pair(xds=True)
    reported: dict[str, list[tuple[str, int]]] = {}
    request = DiscoveryRequest(type_url=EDS, resource_names=["orders", "orders.b"])
    async with grpc.aio.insecure_channel(a.server.addresses["xds"]) as channel:
        call = channel.stream_stream(f"/{SERVICE}/StreamAggregatedResources")()

        async def read() -> object:
            await call.write(request.SerializeToString())
            response = DiscoveryResponse.FromString(await call.read())
            request.version_info, request.response_nonce = response.version_info, response.nonce
            for resource in response.resources:
                each = ClusterLoadAssignment.FromString(resource.value)
                reported[each.cluster_name] = [
                    (e.locality.region, len(e.lb_endpoints)) for e in each.endpoints
                ]
            return reported

        await until(read, {"orders": [("", 1)], "orders.b": [("b", 1)]})
        await a.registry.deregister("orders", "near")
        await until(read, {"orders": [("b", 1)], "orders.b": [("b", 1)]})
        await b.register("orders", "second", host="127.0.0.3")
        await until(read, {"orders": [("b", 2)], "orders.b": [("b", 2)]})


async def test_a_subscriber_of_nacos_is_pushed_what_spills_over(world: World) -> None:
    a, b, _ = await world.pair()
    here, there = [await Peer.connect(each.server.addresses["nacos"]) for each in (a, b)]
    for peer in (here, there):
        world.callback(peer.transport.abort)

    async def pushed() -> list[int]:
        return ports(await here.pushed())

    await here.subscribe("G@@Pay")
    await there.register("G@@Pay", 2)
    await until(pushed, [2])
    await here.register("G@@Pay", 1)
    await until(pushed, [1])
    assert await here.find("G@@Pay.b") == [2]
    assert await here.find("orders", namespace="b") == []
