"""Every API gives an instance with a warning the warning weight that it has registered."""

import random
from collections import Counter
from typing import Any

import pytest
from msgspec.structs import replace

from tests.compat.xds.unit.grpc_client import xds_weights
from tests.support.dns_client import DnsClient
from tests.support.nodes import LocalServer
from waypost._base.protocol.routing.weights import effective_weight, with_effective_weight
from waypost._client.balance.pool import ServicePool
from waypost._compat.sync.entries import BackendEntry, copy_of
from waypost._server.registry.sites.lookup import weights_across
from waypost.model import Instance, Record

pytestmark = [pytest.mark.slow, pytest.mark.needs("consul", "eureka", "nacos", "xds")]


def stored(weight: float | None, notes: str = "", health: Any = "warning") -> Record:
    meta = {"consul": notes} if notes else {}
    instance = Instance("web", health, "127.0.0.1", 80, weight, meta=meta)
    return Record(instance, health, 0, "", suspect=False, session="", revision=1)


@pytest.mark.parametrize(
    ("weight", "notes", "expected"),
    [
        (None, "", 1),
        (10, "", 1),
        (0.5, "", 0.5),
        (0, '{"warning":5}', 0),
        (100, '{"id":"a b","warning":50}', 50),
        (2, '{"warning":50}', 2),
        (10, '{"warning":0}', 0.001),
        (10, "not JSON", 1),
    ],
)
def test_weight_of_a_stored_instance(weight: float | None, notes: str, expected: float) -> None:
    record = stored(weight, notes)
    copy = copy_of(BackendEntry("a", record.instance, "warning", "web"), "old", "web")

    assert effective_weight(record) == expected
    assert effective_weight(replace(record, instance=copy.instance)) == expected


def test_warning_lowers_a_weight_across_sites_once() -> None:
    records = [stored(10, health="passing"), stored(10, '{"warning":2}')]

    weights = weights_across([(records, None)]).values()

    assert list(map(effective_weight, map(with_effective_weight, records, weights))) == [255, 51]


@pytest.mark.parametrize("policy", ["weighted", "least_response_time"])
def test_pool_follows_a_change_to_warning(policy: Any) -> None:
    healthy, warned = stored(10, health="passing"), stored(10, '{"warning":2}')
    pool = ServicePool(policy, random=random.Random(1).random, clock=lambda: 0)
    pool.replace([healthy, replace(warned, health="passing")])
    pool.replace([healthy, warned])

    counts = Counter(pool.pick_now().id for _ in range(1_200))

    assert counts["warning"] == pytest.approx(200, abs=90)
    explained = pool.explain(None).candidates
    assert [(each.share, each.why) for each in explained] == [(1, ""), (0.2, "warning")]


@pytest.mark.parametrize("server_options", [{"dns_port": 0}])
async def test_apis_show_the_warning_weight(server: LocalServer) -> None:
    async def get(path: str) -> Any:
        return (await server.request(path, headers={"accept": "application/json"})).json()

    async def register(service: dict[str, Any], status: str) -> None:
        body = service | {"Name": "web", "Check": {"TTL": "10m", "Status": status}}
        await server.request("/v1/agent/service/register", method="PUT", json=body)

    weights = {"Passing": 100, "Warning": 25}
    for port, status in (1, "passing"), (2, "warning"):
        service = {"ID": f"i{port}", "Address": "127.0.0.1", "Port": port, "Weights": weights}
        await register(service, status)

    consul = [entry["Service"] for entry in await get("/v1/health/service/web")]
    nacos = (await get("/nacos/v1/ns/instance/list?serviceName=web"))["hosts"]
    eureka = (await get("/eureka/apps/web"))["application"]["instance"]
    srv = (await DnsClient(server).query("web.service.consul", "SRV")).rr
    shown = [
        {each["Port"]: int(each["Meta"]["weight"]) for each in consul},
        {each["port"]: each["weight"] for each in nacos},
        {each["port"]: int(each["metadata"]["weight"]) for each in nacos},
        {each["port"]["$"]: int(each["metadata"]["weight"]) for each in eureka},
        {each.rdata.port: each.rdata.weight / 256 for each in srv},
        await xds_weights(server, "web"),
    ]
    assert shown == [{1: 100, 2: 25}] * len(shown)
    assert [each["Weights"] for each in consul] == [weights, weights]

    await register(consul[1], "warning")  # A tool may register what it has read.
    assert [each.instance.weight for each in server.node.catalog.records("web")] == [100, 100]
