"""The APIs follow the same order of preference among the versions of a service."""

from collections.abc import Awaitable, Callable

import pytest

from tests.support.nodes import LocalServer
from tests.support.waiting import wait_until
from waypost._protocol.commands import Attach, Register, Suspect
from waypost._server.api.xds.endpoints import (
    HEALTHY,
    endpoints_of,
    localities_of,
    split_localities,
)
from waypost._server.api.xds.resources import assignments_of
from waypost._server.catalog.rows import unpack
from waypost._server.runtime.chunking import at_once, select_in_slices
from waypost.model import PLAIN_QUERY, Instance

IDS = ("stable", "stable?", "canary", "unlisted", "unlisted?", "bad", "bad?")
"""An instance's id is its version, with a question mark if it is suspect. Its port is its index."""
SHARES = {"stable": 95.0, "canary": 5.0, "bad": 0.0}


async def deploy(server: LocalServer, ids: str) -> None:
    await server.features.routing.set_split("web", SHARES, allows_pinning=True)
    (attachment,) = (await server.registry.write([Attach("s", "far", 60_000, 60_000)])).outcomes
    assert isinstance(attachment, int)
    for each in ids.split():
        port, version = 1 + IDS.index(each), each.rstrip("?")
        instance = Instance("web", f"i{port}", "127.0.0.1", port, version=version)
        await server.registry.write([Register(instance, "s" if "?" in each else "")])
    await server.registry.write([Suspect("s", attachment)])


async def consul(server: LocalServer) -> dict[int, float]:
    entries = (await server.request("/v1/health/service/web?passing")).json()
    return {each["Service"]["Port"]: each["Service"]["Weights"]["Passing"] for each in entries}


async def consul_catalog(server: LocalServer) -> dict[int, float]:
    entries = (await server.request("/v1/catalog/service/web")).json()
    return {each["ServicePort"]: each["ServiceWeights"]["Passing"] for each in entries}


async def nacos(server: LocalServer) -> dict[int, float]:
    info = (await server.request("/nacos/v1/ns/instance/list?serviceName=web")).json()
    return {host["port"]: host["weight"] for host in info["hosts"] if host["healthy"]}


async def xds(server: LocalServer) -> dict[int, float]:
    records, rule = server.node.catalog.records("web"), server.node.catalog.routing_rules["web"]
    endpoints = at_once(endpoints_of(records, rule))
    localities = at_once(split_localities(rule, endpoints)) or at_once(localities_of(endpoints))
    return {e.port: e.weight for each in localities for e in each.endpoints if e.health == HEALTHY}


@pytest.mark.parametrize(
    ("ids", "expected"),
    [
        ("stable? canary unlisted bad", {"stable?": 0.95, "canary": 0.05}),
        ("stable stable? canary", {"stable": 0.95, "canary": 0.05}),
        ("stable? unlisted bad", {"stable?": 1}),
        ("unlisted unlisted? bad", {"unlisted": 1}),
        ("unlisted? bad", {"unlisted?": 1}),
        ("bad?", {"bad?": 1}),
    ],
)
async def test_weights_follow_the_order(
    server: LocalServer, ids: str, expected: dict[str, float]
) -> None:
    await deploy(server, ids)

    apis: list[Callable[[LocalServer], Awaitable[dict[int, float]]]] = [
        consul,
        consul_catalog,
        nacos,
        xds,
    ]
    for api in apis:
        weights = await api(server)
        total = sum(weights.values())
        shares = {IDS[port - 1]: weight / total for port, weight in weights.items() if weight}
        assert shares == pytest.approx(expected, abs=0.005), api.__name__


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


async def test_xds_call_can_be_pinned_to_a_suspect_version(server: LocalServer) -> None:
    await deploy(server, "stable bad?")
    catalog = server.node.catalog

    pinned = at_once(assignments_of(catalog.records("web"), catalog.routing("web"))).pinned

    assert b"127.0.0.1" in b"".join(pinned["bad"])


async def test_rollout_waits_while_the_old_version_is_suspect(server: LocalServer) -> None:
    await deploy(server, "stable? canary")
    path = "/api/v1/rollouts/web"
    await server.request(path, method="PUT", json={"version": "canary"})

    async def is_waiting() -> bool:
        return "only suspect" in (await server.request(path)).json()["waiting"]

    await wait_until(is_waiting, "the rollout waits")
