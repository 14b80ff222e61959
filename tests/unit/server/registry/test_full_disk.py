"""The reserve of a full disk never ends between a provider's removal and its return."""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import waypost
from tests.support.clusters import Cluster
from tests.support.extensions import marks_for
from tests.support.nodes import LocalServer, running_server
from waypost._base.protocol.native.commands import (
    Attach,
    Command,
    Expire,
    Register,
    ReportCheck,
    SetHealth,
    encode_part,
)
from waypost._server.catalog.state import Catalog
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.registry.writes.full_disk import Reserve
from waypost._server.registry.writes.replica import Replica
from waypost.errors import ReadOnly
from waypost.model import Instance, is_resolvable

pytestmark = pytest.mark.slow

HOST = "127.0.0.1"
REST = "/api/v1/services/orders/instances/i"
NACOS = f"/nacos/v1/ns/instance?serviceName=orders&ip={HOST}&port=80"
CONSUL = {"Name": "orders", "Address": HOST, "Port": 80, "Check": {"TTL": "1h"}}
CATALOG = {"Node": "m", "Address": HOST, "Service": {"Service": "orders", "Port": 80}}
EUREKA = {
    "instanceId": "i",
    "app": "ORDERS",
    "hostName": HOST,
    "ipAddr": HOST,
    "port": {"$": 80, "@enabled": True},
    "dataCenterInfo": {"name": "MyOwn"},
}
Requests = list[tuple[str, str, Any]]
STARTS_AND_STOPS: dict[str, tuple[Requests, Requests]] = {
    "http": ([("PUT", REST, {"host": HOST, "port": 80})], [("DELETE", REST, None)]),
    "drain": (
        [("PUT", REST, {"host": HOST, "port": 80}), ("DELETE", f"{REST}/drain", None)],
        [("PUT", f"{REST}/drain", {"deadline": 0})],
    ),
    "consul": (
        [
            ("PUT", "/v1/agent/service/register", CONSUL),
            ("PUT", "/v1/agent/check/pass/service:orders", None),
        ],
        [("PUT", "/v1/agent/service/deregister/orders", None)],
    ),
    "catalog": (
        [("PUT", "/v1/catalog/register", CATALOG)],
        [("PUT", "/v1/catalog/deregister", {"Node": "m"})],
    ),
    "eureka": (
        [("POST", "/eureka/apps/ORDERS", {"instance": EUREKA | {"status": "UP"}})],
        [
            ("POST", "/eureka/apps/ORDERS", {"instance": EUREKA | {"status": "DOWN"}}),
            ("DELETE", "/eureka/apps/ORDERS/i", None),
        ],
    ),
    "nacos": ([("POST", NACOS, None)], [("DELETE", NACOS, None)]),
}


def fill_disk(server: LocalServer) -> None:
    """Leave a reserve of about 30 commands."""
    node = server.node
    node.writes.reserve = Reserve(lambda size: size < 500_000 - 15_000 * node.commands_applied)


def usable_ports(server: LocalServer) -> list[int]:
    records = server.node.catalog.records("orders")
    return [record.instance.port for record in records if is_resolvable(record)]


@pytest.mark.parametrize(
    "api",
    [
        pytest.param(api, marks=marks_for(start[0][1]))
        for api, (start, _) in STARTS_AND_STOPS.items()
    ],
)
async def test_restarts_never_empty_a_service(api: str) -> None:
    start, stop = STARTS_AND_STOPS[api]
    were_removed: list[bool] = []
    async with running_server() as server:
        fill_disk(server)
        for _ in range(30):
            for method, path, body in start:
                await server.client.request(method, path, json=body)
            assert usable_ports(server) == [80]
            for method, path, body in stop:
                await server.client.request(method, path, json=body)
            were_removed.append(not usable_ports(server))

    assert were_removed[0]
    assert not were_removed[-1]


async def test_crash_loop_never_empties_a_service() -> None:
    async def write(*commands: Command) -> None:
        with suppress(ReadOnly):
            await server.registry.write(list(commands))

    async with running_server() as server:
        # The disk has room throughout, so only the tenant's budget ends.
        server.node.writes.reserve = Reserve(lambda size: size < 400_000)
        for name in map(str, range(150)):
            await write(Attach(name, server.node.name, 60_000, 60_000))
            await write(Register(Instance("orders", "i", HOST, 80), name, "starting"))
            await write(SetHealth("orders", "i", "passing"))
            assert usable_ports(server) == [80]
            if session := server.node.catalog.sessions.find(name):
                await write(Expire(name, session.attachment))
        assert server.node.catalog.sessions.find("149") is None


def test_flapping_check_does_not_stop_registrations() -> None:
    reserve = Reserve(lambda size: size < 100_000)

    def is_accepted(command: Command, protocol: str = "") -> bool:
        replica = Replica(Catalog())
        replica.offer(encode_part([command]), [command], Mock(), 1, protocol=protocol)
        reserve.ration_open_batch(replica)
        return replica.has_open_batch

    results = [ReportCheck("orders", "i", "", "disk", status) for status in ("warning", "passing")]
    assert not all(map(is_accepted, results * 50))

    assert is_accepted(Register(Instance("billing", "b", HOST, 80)), "native")


async def test_drained_instance_leaves_after_removals_have_stopped() -> None:
    instance = Instance("orders", "i", HOST, 80)
    async with running_server() as server:
        await server.registry.register(instance, ttl_ms=60_000, health="draining")
        server.node.writes.reserve = Reserve(lambda size: size < 100_000)

        await server.registry.deregister("orders", "i")
        await server.registry.register(instance, ttl_ms=60_000)

        assert usable_ports(server) == [80]
        with pytest.raises(ReadOnly):
            await server.registry.deregister("orders", "i")


@pytest.mark.virtual_time
async def test_registrations_succeed_while_no_member_can_take_over(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        await cluster.start()
        for server in cluster.up.values():
            assert isinstance(server.node.engine, MemberEngine)
            server.node.engine.runner.set_writable(is_writable=False)
            # The reserve is enough for these writes, unless their retries are charged too.
            server.node.writes.reserve = Reserve(lambda size: size < 250_000)
        for number, name in enumerate("abc" * 20):
            await cluster.up[name].register("orders", str(number), host=HOST)
            await asyncio.sleep(0.1)


async def test_provider_returns_at_a_new_address() -> None:
    async with running_server() as server:
        server.node.writes.reserve = Reserve(lambda _: True)
        for port in (80, 81):
            async with waypost.connect(server.native_address) as registry:
                await registry.register("orders", host=HOST, port=port, wait=True)
                assert usable_ports(server) == [port]
