"""Tests for the xDS resources of a service with a split, and for the order of their updates."""

from collections import Counter
from typing import Any

import pytest
from envoy.config.endpoint.v3 import endpoint_pb2
from google.protobuf import any_pb2

from tests.compat.xds.unit.fakes import Client, FakeResources
from tests.compat.xds.unit.records import record
from tests.support.nodes import running_server
from waypost._base.protocol.native.commands import Register
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._compat.xds.delta import DeltaStream
from waypost._compat.xds.endpoints import localities_of
from waypost._compat.xds.names import HTTP2, version_in
from waypost._compat.xds.resource_cache import ResourceCache
from waypost._compat.xds.resources import CDS, EDS, RDS, Resource
from waypost._compat.xds.sotw import SotwStream
from waypost._server.runtime.chunking import at_once
from waypost.model import Instance

pytestmark = pytest.mark.slow


def decoded(kind: Any, resource: Resource | None) -> Any:
    assert resource is not None
    return kind.FromString(any_pb2.Any.FromString(resource.body).value)


def test_locality_and_endpoint_weights_give_the_split() -> None:
    records = [
        *(record(f"a{n}", port=n + 1, version="2", zone=f"z{n % 3}") for n in range(50)),
        record("b", port=101, version="1", zone="z0"),
        record("c", port=102, version="1", health="critical"),
        record("d", port=103, version="3"),
    ]
    rule = RoutingRule({"1": 99, "2": 1})

    localities = at_once(localities_of(records, rule))

    sums = Counter[str]()
    for locality in localities:
        version = version_in(locality.sub_zone)
        assert locality.weight == sum(each.weight for each in locality.endpoints)
        sums[version] += locality.weight
    assert set(sums) == {"1", "2"}
    assert sums["2"] / sums.total() == pytest.approx(0.01)


@pytest.mark.parametrize("count", [2, 1_100])
async def test_resources_follow_the_rule_of_a_small_or_large_service(count: int) -> None:
    async with running_server() as server:
        registry = server.registry
        cache = ResourceCache(lambda: registry.unfiltered.catalog)
        for version in (1, 2):
            ports = range(version, count + 1, 2)
            instances = [
                Instance("orders", f"i{n}", "127.0.0.1", n, version=str(version)) for n in ports
            ]
            await registry.write([Register(each, "", "passing", "") for each in instances])

        async def seen(rule: RoutingRule) -> set[int]:
            await server.features.routing.write("orders", rule)
            cache.forget(["orders"])
            await cache.prepare(EDS, "orders")
            assignment = decoded(endpoint_pb2.ClusterLoadAssignment, cache.find(EDS, "orders"))
            endpoints = [each for place in assignment.endpoints for each in place.lb_endpoints]
            return {each.endpoint.address.socket_address.port_value % 2 for each in endpoints}

        assert await seen(RoutingRule({"2": 100})) == {0}
        assert await seen(RoutingRule({"1": 100})) == {1}


@pytest.mark.parametrize("protocol", [SotwStream, DeltaStream])
def test_routes_never_name_a_cluster_that_envoy_lacks(protocol: Any) -> None:
    resources = FakeResources("orders")
    client = Client(resources, protocol(resources))
    client.request(CDS)
    client.request(RDS, "orders")
    client.settle()

    for variants in ([HTTP2], []):
        resources.variants = variants
        client.change("orders", 1)
        client.push()
        while client.responses:
            # One response at a time shows that the next one has waited for the ACK.
            assert len(client.responses) == 1
            client.receive()
            routed = client.have[RDS]["orders"].removeprefix("only")
            assert not routed or f"orders:{routed}" in client.have[CDS]
            client.serve()
        assert set(client.have[CDS]) == {"orders", *resources.further_clusters("orders")}
        assert client.have[RDS]["orders"] == "only" + "".join(variants)
