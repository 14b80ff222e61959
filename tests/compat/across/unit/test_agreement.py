"""Every API, the sync and the Python client agree on who gets calls, for random services."""

import asyncio
import random
from collections import Counter
from collections.abc import Mapping
from contextlib import AsyncExitStack
from typing import Any

import pytest

import waypost
from tests.compat.xds.unit.grpc_client import xds_weights
from tests.support.dns_client import DnsClient
from tests.support.nodes import LocalServer
from tests.support.routing import lasting_rollout, write_rule
from tests.support.waiting import wait_until
from waypost._base.protocol.native.commands import Attach, Register, Suspect
from waypost._base.protocol.routing.offers import Offers
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._compat.sync.backends.waypost import WaypostBackend
from waypost._compat.sync.entries import copy_of
from waypost._compat.sync.location import parse_location
from waypost.model import HEALTHS, Instance

pytestmark = [pytest.mark.slow, pytest.mark.needs("consul", "eureka", "nacos", "xds")]


VERSIONS = ("1", "2", "3")
Weights = Mapping[int, float]
"""The weight of each port that a client would call."""


async def deploy(server: LocalServer, name: str, ports: list[int], rng: random.Random) -> None:
    (attachment,) = (await server.registry.write([Attach(name, "far", 60_000, 60_000)])).outcomes
    assert isinstance(attachment, int)
    weights = rng.choice([[None], [None, None, 0, 1, 4], [1, 2, 3]])
    for port in ports[: rng.randint(1, len(ports))]:
        weight, version = rng.choice(weights), rng.choice(VERSIONS)
        instance = Instance(name, f"i{port}", "127.0.0.1", port, weight, version=version)
        health = rng.choice(HEALTHS) if rng.random() < 0.5 else "passing"
        await server.registry.write([Register(instance, rng.choice(["", "", name]), health)])
    await server.registry.write([Suspect(name, attachment)])
    a, b, c = rng.sample(VERSIONS, 3)
    rejected, share = rng.choice([(), (b,), (b, c)]), rng.choice([0, 10, 50])
    rules = [
        None,
        RoutingRule({a: 100.0 - share, b: share}, rejected=rejected),
        RoutingRule(rollout=lasting_rollout(a, limit=share or 5), rejected=rejected),
        RoutingRule(rollout=lasting_rollout(a, state="rolled_back"), rejected=(a, *rejected)),
    ]
    if rule := rng.choice(rules):
        await write_rule(server, name, rule)


async def picks(registry: waypost.Registry, name: str) -> Weights:
    service = registry.service(name, policy="weighted")
    await service.ready()
    return Counter(service.pick().port for _ in range(500 if service.instances else 0))


async def compare(
    server: LocalServer, registry: waypost.Registry, sync: WaypostBackend, name: str
) -> None:
    async def get(path: str) -> Any:
        return (await server.request(path, headers={"accept": "application/json"})).json()

    records = list(server.node.catalog.records(name))
    decision = Offers(server.node.catalog.routing(name), records)
    offers = {each.instance.port: decision.of(each) for each in records}
    fractions = {port: each.fraction for port, each in offers.items() if each.role == "serving"}
    warned = {each.instance.port for each in records if each.health == "warning"}

    health = await get(f"/v1/health/service/{name}")
    consul = [e["Service"] for e in health if all(c["Status"] != "critical" for c in e["Checks"])]
    hosts = (await get(f"/nacos/v1/ns/instance/list?serviceName={name}"))["hosts"]
    nacos = [each for each in hosts if each["healthy"]]
    traefik = (await get(f"/api/v1/traefik?service={name}"))["http"]["services"][name]
    srv = (await DnsClient(server).query(f"{name}.service.consul", "SRV")).rr
    weights: dict[str, Weights] = {
        "Consul": {
            each["Port"]: each["Weights"]["Warning" if each["Port"] in warned else "Passing"]
            for each in consul
        },
        "Nacos": {each["port"]: each["weight"] for each in nacos},
        "Traefik": {
            int(each["url"].rpartition(":")[2]): each["weight"]
            for each in traefik["loadBalancer"]["servers"]
        },
        "DNS": {each.rdata.port: each.rdata.weight for each in srv},
        "xDS": await xds_weights(server, name),
        "Python": await picks(registry, name),
    }
    eureka = (await get(f"/eureka/apps/{name}"))["application"]["instance"]
    called = {api: set(ports) for api, ports in weights.items()} | {
        "Eureka": {each["port"]["$"] for each in eureka if each["status"] == "UP"},
        "HTTP": {each["port"] for each in (await get(f"/api/v1/services/{name}"))["instances"]},
        "resolve": {each.port for each in (await registry.resolve(name)).instances},
    }
    assert called == dict.fromkeys(called, fractions.keys())
    for api, some in weights.items():
        shown = {port: weight / sum(some.values()) for port, weight in some.items()}
        assert shown == pytest.approx(fractions, abs=0.02), api

    listed = {port for port, each in offers.items() if each.is_listed}
    assert {each["Service"]["Port"] for each in health} == listed
    assert {each["ServicePort"] for each in await get(f"/v1/catalog/service/{name}")} == listed
    assert {each["port"] for each in hosts} == listed
    passing = await get(f"/v1/health/service/{name}?passing")
    assert {each["Service"]["Port"] for each in passing} == fractions.keys() - warned
    assert len(await get(f"/prometheus/sd?service={name}")) == len(records)

    def synced() -> set[int]:
        copies = (copy_of(each, "a", "") for each in sync.services.get(name, {}).values())
        return {each.instance.port for each in copies if each.is_pickable}

    await wait_until(lambda: synced() == fractions.keys(), "the sync agrees")


@pytest.mark.parametrize("server_options", [{"dns_port": 0}])
@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(n, marks=pytest.mark.prove) for n in range(2, 40))]
)
async def test_apis_agree_on_who_gets_calls(server: LocalServer, seed: int) -> None:
    rng, ports = random.Random(seed), list[int]()
    async with AsyncExitStack() as stack:
        for _ in range(6):  # The client drops a suspect instance whose port is closed.
            listener = await asyncio.start_server(lambda _, peer: peer.close(), "127.0.0.1", 0)
            ports.append((await stack.enter_async_context(listener)).sockets[0].getsockname()[1])
        sync = WaypostBackend(parse_location(f"waypost://{server.native_address}"))
        task = asyncio.create_task(sync.follow())
        stack.push_async_callback(asyncio.wait, [task])
        stack.callback(task.cancel)
        async with waypost.connect(server.native_address, cache_dir=None) as registry:
            for number in range(50):
                await deploy(server, f"web{number}", ports, rng)
                await compare(server, registry, sync, f"web{number}")
