"""The APIs follow the same order of preference among the versions of a service."""

from typing import Any

import grpc.aio
import pytest
from envoy.service.discovery.v3 import discovery_pb2

import waypost
from tests.compat.xds.unit.grpc_client import ports as xds_ports
from tests.support.dns_client import DnsClient
from tests.support.nodes import LocalServer
from tests.support.routing import canary_rule, rejecting_rule, write_rule
from tests.support.waiting import wait_until
from tests.unit.server.api.split_versions import deploy
from waypost._base.protocol.native.commands import Deregister, Register
from waypost._compat.xds.endpoints import (
    localities_of,
)
from waypost._compat.xds.resources import EDS
from waypost._compat.xds.server import SERVICE
from waypost._server.catalog.rows import unpack
from waypost._server.registry.reads.offers import select_in_slices
from waypost._server.runtime.chunking import at_once
from waypost.model import PLAIN_QUERY, Instance

pytestmark = [pytest.mark.slow, pytest.mark.needs("consul", "eureka", "nacos", "xds")]


async def consul(server: LocalServer) -> dict[int, float]:
    entries = (await server.request("/v1/health/service/web?passing")).json()
    return {each["Service"]["Port"]: each["Service"]["Weights"]["Passing"] for each in entries}


async def consul_catalog(server: LocalServer) -> dict[int, float]:
    entries = (await server.request("/v1/catalog/service/web")).json()
    return {each["ServicePort"]: each["ServiceWeights"]["Passing"] for each in entries}


async def nacos(server: LocalServer) -> dict[int, float]:
    info = (await server.request("/nacos/v1/ns/instance/list?serviceName=web")).json()
    return {host["port"]: host["weight"] for host in info["hosts"] if host["healthy"]}


async def traefik(server: LocalServer) -> dict[int, float]:
    services = (await server.request("/api/v1/traefik?service=web")).json()["http"]["services"]
    servers = services["web"]["loadBalancer"]["servers"]
    return {int(each["url"].rpartition(":")[2]): each["weight"] for each in servers}


async def xds(server: LocalServer) -> dict[int, float]:
    records, rule = server.node.catalog.records("web"), server.node.catalog.routing_rules["web"]
    localities = at_once(localities_of(records, rule))
    return {e.port: e.weight for each in localities for e in each.endpoints}


@pytest.mark.parametrize("server_options", [{"dns_port": 0}])
async def test_rejected_version_gets_calls_only_when_it_is_alone(server: LocalServer) -> None:
    def up(port: int, version: str) -> Register:
        return Register(Instance("web", f"i{port}", "127.0.0.1", port, version=version))

    async def next_ports(previous: set[int]) -> dict[str, set[int]]:
        """Return the ports in each API, once the open watches have received a change."""
        response = discovery_pb2.DiscoveryResponse.FromString(await stream.read())
        request.response_nonce = response.nonce
        await stream.write(request.SerializeToString())
        await wait_until(lambda: {each.port for each in watched.instances} != previous)
        records = (await DnsClient(server).query("web.service.consul", "SRV")).rr
        return {
            "native watch": {each.port for each in watched.instances},
            "native": {each.port for each in (await registry.resolve("web")).instances},
            "DNS": {each.rdata.port for each in records},
            "Consul": set(await consul(server)),
            "xDS": xds_ports(response),
        }

    await server.registry.write([up(1, "old")])
    await write_rule(server, "web", rejecting_rule("new"))
    request = discovery_pb2.DiscoveryRequest(type_url=EDS, resource_names=["web"])
    async with (
        waypost.connect(server.native_address, cache_dir=None) as registry,
        grpc.aio.insecure_channel(server.addresses["xds"]) as channel,
    ):
        watched = registry.service("web")
        stream: Any = channel.stream_stream(f"/{SERVICE}/StreamAggregatedResources")()
        await stream.write(request.SerializeToString())
        shown = await next_ports(set())
        assert shown == {api: {1} for api in shown}

        await server.registry.write([up(2, "new"), up(3, "old")])
        shown = await next_ports({1})
        assert shown == {api: {1, 3} for api in shown}

        await server.registry.write([Deregister("web", "i1"), Deregister("web", "i3")])
        shown = await next_ports({1, 3})
        assert shown == {api: {2} for api in shown}


async def test_lists_without_weights_keep_only_the_suspects_in_use(server: LocalServer) -> None:
    await deploy(server, "stable? canary unlisted? bad?")
    catalog, path = server.node.catalog, "/api/v1/services/web"

    rest = (await server.request(path)).json()["instances"]
    eureka = (
        await server.request("/eureka/apps/WEB", headers={"accept": "application/json"})
    ).json()
    sliced = await select_in_slices(catalog.rows("web"), PLAIN_QUERY, catalog.routing("web"))

    assert [each["port"] for each in rest] == [2, 3]
    assert [unpack(row).instance.port for row in sliced] == [2, 3]
    instances = eureka["application"]["instance"]
    assert [each["port"]["$"] for each in instances if each["status"] == "UP"] == [2, 3]

    await server.features.routing.clear("web")
    assert [each["port"] for each in (await server.request(path)).json()["instances"]] == [3]


async def test_every_api_follows_a_rollout(server: LocalServer) -> None:
    for port, (version, weight) in enumerate((("a", 1), ("a", 1), ("b", 2), ("new", 1)), 1):
        await server.register("web", f"i{port}", port=port, version=version, weight=weight)

    # Only the rule changes, so the cache of each API must notice it.
    for rule, expected in (
        (canary_rule("new", 10), {1: 0.3, 2: 0.3, 3: 0.3, 4: 0.1}),
        (canary_rule("new", 50), {1: 0.25, 2: 0.25, 3: 0.25, 4: 0.25}),
        (rejecting_rule("new"), {1: 0.25, 2: 0.25, 3: 0.5}),
        (canary_rule("new", state="completed"), {1: 0.2, 2: 0.2, 3: 0.4, 4: 0.2}),
    ):
        await write_rule(server, "web", rule)

        for api in (consul, consul_catalog, nacos, xds, traefik):
            weights = await api(server)
            fractions = {port: n / sum(weights.values()) for port, n in weights.items() if n}
            assert fractions == pytest.approx(expected, abs=0.005), api.__name__
        response = await server.request("/eureka/apps/WEB", headers={"accept": "application/json"})
        instances = response.json()["application"]["instance"]
        assert [each["port"]["$"] for each in instances if each["status"] == "UP"] == list(expected)
        listed = (await server.request("/api/v1/services/web")).json()["instances"]
        assert [each["port"] for each in listed] == list(expected)
