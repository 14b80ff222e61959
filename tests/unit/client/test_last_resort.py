"""A consumer keeps calling expired instances that still respond, and only those."""

import asyncio
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass

import httpx
import pytest

import waypost
from tests.support.name_server import NameServer
from tests.support.nodes import running_server
from tests.support.tcp import relay_to
from tests.support.waiting import poll_until, wait_until
from waypost import testing
from waypost._client import last_resort, live_views
from waypost._client.registry import core_of
from waypost._protocol import wire
from waypost._protocol.commands import PutCheck, Register, ReportCheck
from waypost._protocol.health_checks import ALIVE, Check
from waypost._server.registry.sessions import expired_instances
from waypost.errors import NoInstance, UnknownService
from waypost.model import Instance
from waypost.testing import _controller
from waypost.testing._registry import AsyncTemporaryRegistry

EXPIRED_S = 60
DELETE_CAS = {"Service": {"Verb": "delete-cas", "Node": "127.0.0.1", "Service": {"ID": "o-1"}}}


@dataclass
class ExpiryHarness:
    """A registry with a manual clock, and a consumer of the instance "o-1" of "orders"."""

    registry: AsyncTemporaryRegistry
    operator: waypost.Registry
    consumer: waypost.Registry
    orders: waypost.Service
    listener: socket.socket
    monkeypatch: pytest.MonkeyPatch

    @property
    def port(self) -> int:
        return int(self.listener.getsockname()[1])

    async def expire(self) -> None:
        await self.registry.silence("o-1")
        await self.registry.clock.advance(11)
        assert await self.registry.instances("orders", "any") == []

    def lose_watch(self) -> None:
        """Make the consumer miss all changes, as if it were disconnected."""
        core_of(self.consumer).views.by_id.clear()
        # The clock would wait in vain for the consumer's acknowledgments.
        self.monkeypatch.setattr(_controller, "RESPONSE_TIMEOUT_S", 0.2)

    async def reload(self) -> None:
        """Restart the consumer's watch with a snapshot."""
        live_view = core_of(self.consumer).views.follow("orders")
        live_view.watch_id = live_view.view.revision = 0
        live_view.begin()
        await wait_until(
            lambda: not self.orders.records and not live_view.last_resort.is_checking,
            "the snapshot is applied",
        )


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0), backlog=1_000) as listener:
        yield listener


@pytest.fixture
async def harness(
    listener: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[ExpiryHarness]:
    monkeypatch.setattr(expired_instances, "EXPIRED_MS", EXPIRED_S * 1000)
    monkeypatch.setattr(last_resort, "POLL_S", 0.02)
    monkeypatch.setattr(last_resort, "PROBE_S", 0.02)
    monkeypatch.setattr(_controller, "RESPONSE_TIMEOUT_S", 30)  # Allow for a busy machine.
    async with (
        testing.registry() as registry,
        waypost.connect(registry.address, cache_dir=None) as provider,
        waypost.connect(registry.address, cache_dir=None) as operator,
        waypost.connect(registry.address, cache_dir=None) as consumer,
    ):
        harness = ExpiryHarness(
            registry, operator, consumer, consumer.service("orders"), listener, monkeypatch
        )
        await provider.register("orders", host="127.0.0.1", port=harness.port, id="o-1")
        await provider.register("admin", host="127.0.0.1", port=harness.port, id="a-1")
        await wait_until(lambda: harness.orders.records, "the consumer has the instance")
        yield harness


async def test_no_pick_fails_when_the_last_instance_expires(harness: ExpiryHarness) -> None:
    sizes: set[int] = set()
    live_view = core_of(harness.consumer).views.follow("orders")
    live_view.refreshes.append(lambda: sizes.add(len(harness.orders.instances)))
    await harness.expire()
    assert sizes == {1}
    assert (harness.orders.records, harness.orders.pick().id) == ((), "o-1")


async def polled(client: waypost.Registry) -> None:
    """Wait until a consumer has processed the response to a request that it sends from now on."""
    resort = core_of(client).views.follow("orders").last_resort
    for _ in range(2):
        before = resort._listed_at
        await wait_until(lambda: resort._listed_at is not before, "a response")  # noqa: B023


async def test_only_unused_instances_are_forgotten(harness: ExpiryHarness) -> None:
    await harness.expire()
    await polled(harness.consumer)
    harness.monkeypatch.setattr(wire, "EXPIRED_MS", 1)  # The consumer's own limit.
    core_of(harness.consumer).views.follow("orders").last_resort._until_s = 0

    for _ in range(2):
        await harness.registry.clock.advance(EXPIRED_S - 20)
        await polled(harness.consumer)

    assert harness.orders.pick().id == "o-1"
    assert not await core_of(harness.operator).expired("admin")


@pytest.mark.parametrize("has_expired", [False, True])
@pytest.mark.parametrize("how", ["deregister", "reuse"])
async def test_instance_that_the_registry_has_lost_is_used_until_it_is_withdrawn(
    harness: ExpiryHarness, has_expired: bool, how: str
) -> None:
    harness.monkeypatch.setattr(live_views, "HOLD_S", 0)
    async with (
        relay_to(harness.registry.address) as relay,
        running_server() as blank,
        waypost.connect(relay.address, cache_dir=None) as consumer,
        waypost.connect(blank.native_address, cache_dir=None) as harness.operator,
    ):
        await (orders := consumer.service("orders")).ready()
        if has_expired:
            await harness.expire()
            await polled(consumer)

        relay.switch(blank.native_address)

        view = core_of(consumer).views.follow("orders").view
        await wait_until(lambda: view.cluster == blank.node.cluster, "the reconnect")
        await polled(consumer)
        assert (orders.records, orders.pick().id) == ((), "o-1")
        assert not await core_of(harness.operator).expired("orders")

        await withdraw(harness, how)
        await wait_until(lambda: not orders.instances, "the instance is dropped")


async def test_expired_instance_is_used_only_while_none_is_registered(
    harness: ExpiryHarness,
) -> None:
    await harness.operator.register("orders", host="127.0.0.1", port=1, id="o-2")
    await harness.registry.silence("o-1")
    await harness.registry.clock.advance(11)
    assert [each.id for each in harness.orders.instances] == ["o-2"]

    await harness.operator.deregister("orders", "o-2")
    await wait_until(
        lambda: [each.id for each in harness.orders.instances] == ["o-1"],
        "the expired instance is used",
    )


async def test_expired_instance_is_dropped_when_it_stops_listening(harness: ExpiryHarness) -> None:
    await harness.expire()

    harness.listener.close()

    await wait_until(lambda: not harness.orders.instances, "the instance is dropped")


async def test_dead_instance_is_forgotten_without_the_registry(harness: ExpiryHarness) -> None:
    await harness.expire()
    await harness.registry.stop()
    harness.monkeypatch.setattr(wire, "EXPIRED_MS", 1)

    harness.listener.close()

    resort = core_of(harness.consumer).views.follow("orders").last_resort
    await wait_until(lambda: not resort._listed, "the port is no longer tested")


async def test_slow_name_lookup_does_not_drop_an_expired_instance(
    harness: ExpiryHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = NameServer()
    monkeypatch.setattr(last_resort, "LOOKUP_WAIT_S", 0.01)
    monkeypatch.setattr(socket, "getaddrinfo", names.getaddrinfo)
    stock, live_view = (
        harness.consumer.service("stock"),
        core_of(harness.consumer).views.follow("stock"),
    )
    try:
        await harness.operator.register("stock", host="slow.invalid", port=harness.port, id="s-1")
        await wait_until(lambda: stock.records, "the consumer has the instance")
        await harness.registry.silence("s-1")
        await harness.registry.clock.advance(11)

        await wait_until(
            lambda: not stock.records and not live_view.last_resort.is_checking,
            "the address is checked",
        )
        assert stock.pick().id == "s-1"
    finally:
        names.unblock.set()

    harness.listener.close()
    await wait_until(lambda: not stock.instances, "the instance is dropped")


async def test_expired_instance_is_skipped_after_its_calls_fail(harness: ExpiryHarness) -> None:
    await harness.expire()

    for _ in range(2):
        with suppress(TimeoutError):
            async with harness.orders.call():
                raise TimeoutError
        await asyncio.sleep(0.01)  # Failures that overlap count as one.

    await wait_until(lambda: not harness.orders.instances, "the instance is dropped")


def test_simple_api_uses_an_expired_url_until_it_is_deregistered(
    listener: socket.socket,
) -> None:
    url = f"http://127.0.0.1:{listener.getsockname()[1]}"
    with (
        testing.registry() as registry,
        closing(waypost.ServiceRegistry(registry.address)) as provider,
        closing(waypost.ServiceRegistry(registry.address)) as consumer,
    ):
        provider.register("orders", url)
        assert consumer.get_service("orders") == url
        registry.silence(url)
        registry.clock.advance(11)
        assert (registry.instances("orders"), consumer.get_service("orders")) == ([], url)

        consumer.deregister("orders", url)

        poll_until(lambda: consumer.get_service("orders") is None, "the provider is dropped")


async def withdraw(harness: ExpiryHarness, how: str) -> None:
    with suppress(UnknownService):
        if how == "drain":
            await harness.operator.drain("orders", "o-1", deadline=0.01)
        elif how == "deregister":
            await harness.operator.deregister("orders", "o-1")
        else:
            await harness.operator.register("stock", host="127.0.0.1", port=harness.port, id="s-1")
            await harness.operator.deregister("stock", "s-1")


@pytest.mark.parametrize("how", ["drain", "deregister", "reuse"])
async def test_instance_that_is_withdrawn_after_it_expired_is_dropped(
    harness: ExpiryHarness, how: str
) -> None:
    await harness.expire()
    assert harness.orders.pick().id == "o-1"

    await withdraw(harness, how)

    await wait_until(lambda: not harness.orders.instances, "the instance is dropped")


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("catalog/deregister", {"Node": "127.0.0.1", "ServiceID": "o-1"}),
        ("catalog/deregister", {"Node": "127.0.0.1"}),
        ("agent/service/deregister/o-1?node=127.0.0.1", None),
        ("agent/service/maintenance/o-1?enable=true&node=127.0.0.1", None),
        ("agent/maintenance?enable=true&node=127.0.0.1", None),
        ("txn", [{"Service": {"Verb": "delete", "Node": "127.0.0.1", "Service": {"ID": "o-1"}}}]),
        ("txn", [{"Node": {"Verb": "delete", "Node": {"Node": "127.0.0.1"}}}]),
        ("txn", [DELETE_CAS]),
        ("txn", [{"Node": {"Verb": "delete-cas", "Node": {"Node": "127.0.0.1"}}}]),
    ],
)
async def test_consul_api_withdraws_an_expired_instance(
    harness: ExpiryHarness, path: str, body: object
) -> None:
    await harness.expire()
    assert harness.orders.pick().id == "o-1"

    async with httpx.AsyncClient(verify=False) as http:
        await http.put(f"http://{await harness.registry.open_http()}/v1/{path}", json=body)

    await wait_until(lambda: not harness.orders.instances, "the instance is dropped")


async def test_consul_transaction_with_a_failed_guard_withdraws_nothing(
    harness: ExpiryHarness,
) -> None:
    await harness.expire()

    async with httpx.AsyncClient(verify=False) as http:
        guard = {"KV": {"Verb": "check-index", "Key": "missing", "Index": 1}}
        await http.put(
            f"http://{await harness.registry.open_http()}/v1/txn", json=[guard, DELETE_CAS]
        )

    assert await core_of(harness.operator).expired("orders")


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("POST", "api/v1/services/orders/instances/o-1/weight", {"weight": 0}),
        ("POST", "api/v1/services/orders/instances/o-1/checks/c/report", {"status": "critical"}),
        ("PUT", "eureka/apps/ORDERS/o-1/status?value=OUT_OF_SERVICE", None),
    ],
)
async def test_other_ways_to_drain_withdraw_an_expired_instance(
    harness: ExpiryHarness, method: str, path: str, body: object
) -> None:
    await harness.expire()
    assert harness.orders.pick().id == "o-1"

    async with httpx.AsyncClient(verify=False) as http:
        url = f"http://{await harness.registry.open_http()}/{path}"
        assert (await http.request(method, url, json=body)).status_code == 404

    await wait_until(lambda: not harness.orders.instances, "the instance is dropped")


@pytest.mark.parametrize("change", [{"enabled": "false"}, {"weight": "0"}])
async def test_nacos_api_withdraws_an_expired_instance_that_is_disabled(
    harness: ExpiryHarness, change: dict[str, str]
) -> None:
    host = {"serviceName": "stock", "ip": "127.0.0.1", "port": str(harness.port)}
    stock = harness.consumer.service("stock")
    async with httpx.AsyncClient(verify=False) as http:
        url = f"http://{await harness.registry.open_http()}/nacos/v1/ns/instance"
        (await http.post(url, params=host)).raise_for_status()
        await wait_until(lambda: stock.records, "the consumer has the instance")
        await harness.registry.clock.advance(31)
        await wait_until(lambda: not stock.records, "the instance has expired")
        assert stock.instances

        await http.put(url, params=host | change)

    await wait_until(lambda: not stock.instances, "the instance is dropped")


async def test_consul_api_does_not_remove_an_id_that_moved_to_another_node(
    harness: ExpiryHarness,
) -> None:
    await harness.expire()
    await harness.operator.register("orders", host="127.0.0.2", port=harness.port, id="o-1")

    async with httpx.AsyncClient(verify=False) as http:
        url = f"http://{await harness.registry.open_http()}/v1/catalog/deregister"
        await http.put(url, json={"Node": "127.0.0.1", "ServiceID": "o-1"})

    assert len(await harness.registry.instances("orders", "any")) == 1


@pytest.mark.parametrize("how", ["drain", "deregister", "reuse"])
async def test_instance_that_was_withdrawn_during_a_disconnect_is_not_used(
    harness: ExpiryHarness, how: str
) -> None:
    harness.lose_watch()
    await harness.registry.silence("o-1")
    await withdraw(harness, how)
    await harness.registry.clock.advance(11)

    await harness.reload()

    await wait_until(lambda: not harness.orders.instances, "the instance is dropped")
    with pytest.raises(NoInstance):
        harness.orders.pick()


async def test_instance_that_expired_during_a_disconnect_is_used(harness: ExpiryHarness) -> None:
    harness.lose_watch()
    await harness.expire()

    await harness.reload()

    assert harness.orders.pick().id == "o-1"


async def test_expired_instance_stays_in_use_without_the_registry(harness: ExpiryHarness) -> None:
    await harness.expire()

    await harness.registry.stop()
    await wait_until(lambda: harness.orders.source == "cache", "the consumer is disconnected")

    assert harness.orders.pick().id == "o-1"


async def test_instance_behind_a_dead_agent_is_used_until_the_agent_returns(
    listener: socket.socket,
) -> None:
    instance = Instance("web", "w-1", "127.0.0.1", listener.getsockname()[1], node="m1")
    async with running_server() as server, waypost.connect(server.native_address) as consumer:
        await server.registry.write(
            [
                PutCheck("", "", "m1", Check(ALIVE, ttl_ms=3_600_000), "passing"),
                Register(instance, ""),
                PutCheck("web", "w-1", "", Check("ttl", ttl_ms=3_600_000), "passing"),
            ]
        )
        web = consumer.service("web")
        await web.ready()
        live_view = core_of(consumer).views.follow("web")

        def has_checked() -> bool:
            is_current = live_view.view.revision == server.node.revision
            return is_current and not live_view.last_resort.is_checking

        for report in (
            ReportCheck("", "", "m1", ALIVE, "critical"),
            ReportCheck("web", "w-1", "", "ttl", "critical", "TTL expired"),
        ):
            await server.registry.write([report])
            await wait_until(has_checked, "the consumer has checked the instance")
            assert web.pick().id == "w-1"
        assert not (await consumer.resolve("web")).instances

        await server.registry.write([ReportCheck("", "", "m1", ALIVE, "passing")])
        await wait_until(lambda: not live_view.last_resort.usable, "the failed check applies")
        with pytest.raises(NoInstance):
            web.pick()
