"""Tests for default ids and hosts, across restarts, overlapping processes and new networks."""

import asyncio
import socket
from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace

import waypost
from tests.support.nodes import LocalServer, running_server
from tests.support.ports import free_port
from tests.support.waiting import wait_until
from waypost._base.os.client_thread import client_loop_of
from waypost._base.protocol.generated_ids import lasting_name, primary_id, secondary_id
from waypost._base.protocol.instance_address import PLACEHOLDER_PORT
from waypost._client.link.connection import NodeConnection
from waypost._client.provider import own_host
from waypost._client.provider.own_host import default_id
from waypost._client.registry import Registry, core_of
from waypost._server.features.rollouts.fleet import Fleet, Restarts
from waypost.model import Instance, Record, validate_instance_id

ORDERS = Instance("orders", "", "127.0.0.1", 80)


@pytest.fixture
async def node() -> AsyncIterator[LocalServer]:
    async with running_server() as server:
        yield server


@pytest.fixture
async def old(node: LocalServer) -> AsyncIterator[Registry]:
    async with waypost.connect(node.native_address, cache_dir=None) as registry:
        yield registry


@pytest.fixture
async def new(node: LocalServer) -> AsyncIterator[Registry]:
    async with waypost.connect(node.native_address, cache_dir=None) as registry:
        yield registry


def records(node: LocalServer) -> list[Record]:
    service = node.node.catalog.service("orders") or {}
    return [service[each] for each in sorted(service)]


def healths(node: LocalServer) -> list[str]:
    return [each.health for each in records(node)]


@pytest.mark.parametrize("service", ["orders", "订单", "_orders", "@" * 200, "a" * 200, "team/"])
def test_id_is_valid_and_short_for_any_service_name(service: str) -> None:
    instance_id = default_id(replace(ORDERS, service=service, port=65535))
    validate_instance_id(instance_id)
    assert len(instance_id) < 30


def test_id_omits_the_namespace() -> None:
    assert default_id(replace(ORDERS, service="staging/orders")) == default_id(ORDERS)


def test_id_depends_on_machine_and_address(monkeypatch: pytest.MonkeyPatch) -> None:
    before = default_id(ORDERS)
    assert default_id(replace(ORDERS, version="2")) == before
    assert default_id(replace(ORDERS, host="127.0.0.2")) != before
    assert default_id(replace(ORDERS, meta={"path": "/v2"})) != before
    monkeypatch.setattr(socket, "gethostname", lambda: "the-next-pod")
    assert default_id(ORDERS) != before


def test_portless_worker_keeps_its_id_only_if_it_has_a_name() -> None:
    worker = replace(ORDERS, port=PLACEHOLDER_PORT)
    first, second = (replace(worker, meta={"celery": name}) for name in "ab")
    assert default_id(worker) != default_id(worker)
    assert default_id(first) == default_id(first) != default_id(second)


def test_only_a_default_id_has_secondary_ids() -> None:
    secondary = secondary_id(default_id(ORDERS), 7)
    assert primary_id(secondary) == default_id(ORDERS)
    assert lasting_name(replace(ORDERS, id=secondary)) == "127.0.0.1:80"
    assert primary_id("web.1") == "web.1"


@pytest.mark.slow
async def test_maintenance_survives_a_restart(
    node: LocalServer, old: Registry, new: Registry
) -> None:
    async with old.register("orders", port=80) as first:
        await old.drain("orders", first.instance.id)
    await new.register("orders", port=80)
    assert healths(node) == ["draining"]


async def test_id_is_the_same_after_a_start_without_registry() -> None:
    port = free_port()
    async with waypost.connect(f"127.0.0.1:{port}", cache_dir=None, timeout=0.2) as registry:
        await registry.register("orders", port=80)
        async with running_server(native_port=port) as node:
            await wait_until(lambda: records(node))
            assert records(node)[0].instance.id == default_id(ORDERS)


@pytest.mark.parametrize("leaving", [0, 1])
async def test_either_process_at_an_address_can_leave(
    node: LocalServer, old: Registry, new: Registry, leaving: int
) -> None:
    both = [await each.register("orders", port=80) for each in (old, new)]
    await both[leaving].drain()
    await both[leaving].deregister()
    await wait_until(lambda: healths(node) == ["passing"])
    assert records(node)[0].instance == both[1 - leaving].instance
    assert both[1].instance.id == default_id(ORDERS)


@pytest.mark.virtual_time
async def test_drain_may_coincide_with_a_takeover(
    node: LocalServer, old: Registry, new: Registry
) -> None:
    first, _ = await old.register("orders", port=80), await new.status()
    await asyncio.gather(new.register("orders", port=80), first.drain())
    await wait_until(lambda: healths(node) == ["passing", "draining"])


async def test_maintenance_covers_all_processes_at_an_address(
    node: LocalServer, old: Registry, new: Registry
) -> None:
    first, instance_id = await old.register("orders", port=80), default_id(ORDERS)
    await old.drain("orders", instance_id)
    await new.register("orders", port=80)
    await wait_until(lambda: len(records(node)) == 2)
    assert healths(node) == ["draining", "draining"]
    await new.remove_override("orders", instance_id)
    assert healths(node) == ["passing", "passing"]
    await new.override("orders", instance_id, weight=3)
    assert [each.instance.weight for each in records(node)] == [3, 3]
    await first.deregister()
    assert list(node.node.catalog.overrides.layers) == [("orders", instance_id)]


async def test_new_process_inherits_no_checks(
    node: LocalServer, old: Registry, new: Registry
) -> None:
    port = free_port()
    await old.register("orders", port=port, checks=[waypost.Check(tcp=True)])
    await new.register("orders", port=port)
    assert healths(node)[0] == "passing"


async def test_client_can_register_an_address_twice(node: LocalServer, old: Registry) -> None:
    for _ in range(2):
        await old.register("orders", port=80)
    assert len(records(node)) == 2


async def test_rollout_counts_a_restart_but_not_another_worker(
    node: LocalServer, old: Registry, new: Registry
) -> None:
    restarts = Restarts(lambda _: True)
    await old.register("orders", port=80)
    restarts.observe(Fleet(records(node)), 0)
    for count in 0, 1:
        async with new.register("orders", port=80):
            await wait_until(lambda: len(records(node)) == 2)
            restarts.observe(Fleet(records(node)), 0)
        assert restarts.count == count


@pytest.mark.blocked_hosts("192.0.2.1", "192.0.2.2")
@pytest.mark.parametrize(
    ("host", "is_lost", "expected"),
    [(None, True, "192.0.2.2"), (None, False, "192.0.2.1"), ("192.0.2.1", True, "192.0.2.1")],
)
async def test_only_a_lost_default_host_is_replaced(
    node: LocalServer,
    old: Registry,
    monkeypatch: pytest.MonkeyPatch,
    host: str | None,
    is_lost: bool,
    expected: str,
) -> None:
    def may_be_local(_host: str) -> bool:
        return not is_lost

    monkeypatch.setattr(own_host, "may_be_local", may_be_local)
    monkeypatch.setattr(NodeConnection, "local_host", "192.0.2.1")
    before = (await old.register("orders", host=host, port=80)).instance
    monkeypatch.setattr(NodeConnection, "local_host", "192.0.2.2")
    channel = core_of(old).session.channel
    connection = channel.connection
    assert connection is not None
    client_loop_of(old).soon(lambda: connection.abort("the network has changed"))
    await wait_until(lambda: channel.connection not in (None, connection))
    await old.register("later", port=80)
    assert [each.instance for each in records(node)] == [replace(before, host=expected)]
