"""A dead instance stays out while another service has its address.

The tests run on a secured registry and on virtual time, and replace only the TCP connection.
"""

import asyncio
import errno
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager
from typing import Any

import pytest

from waypost._base.protocol.access.identities import Grants, sha256_of
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.json_views import instance_view, reason_of
from waypost._base.protocol.native.commands import PutCheck, PutIdentity, SetAccess
from waypost._client.probes import probe
from waypost._client.probes.probe_result import ProbeResult
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.cluster.startup import open_node
from waypost._server.features.checks.runner import CheckRunner
from waypost._server.features.checks.takeovers import TakeoverGuard, probes_of
from waypost._server.registry.auth.principals import Principal, using_principal
from waypost._server.registry.node import Node
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.registry.peers import NoPeers
from waypost._server.transport.allowed_addresses import AllowedAddresses
from waypost._server.transport.dialer import Dialer
from waypost.model import SITE_KEY, Instance

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

HOST = "192.0.2.1"
SETTLE_S = 30
"""Longer than the checks need to change, and than a refusal counts after its end."""


class Port:
    """A node, and one port on which any program may listen."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.registry = NodeRegistry(node)
        self.fault: OSError | None = None
        self.guard = self._new_guard()

    def _new_guard(self) -> TakeoverGuard:
        guard = TakeoverGuard(self.node, AllowedAddresses(own_host="192.0.2.100"))
        guard.attach()
        return guard

    def forget(self) -> None:
        """Lose everything that is not in the catalog, as a restart does."""
        self.node.on_stop.remove(self.guard._close)
        self.guard._close()
        self.guard._takers = {}
        self.guard = self._new_guard()

    async def exchange(self, *_: Any) -> ProbeResult:
        if self.fault:
            raise self.fault
        return ProbeResult("passing", "fine")

    async def register(
        self, service: str, host: str = HOST, *, is_checked: bool = False, **fields: Any
    ) -> None:
        sender = fields.pop("sender", "")
        check = Check("tcp", kind="tcp", target=f"{HOST}:80", interval_ms=2000)
        instance = Instance(service, "1", host, fields.pop("port", 80), **fields)
        with await self.acting_for(service):
            await self.registry.register(
                instance,
                ttl_ms=600_000 if sender else 0,
                checks=(check,) if is_checked else None,
                sender=sender,
            )

    async def deregister(self, service: str) -> None:
        with await self.acting_for(service):
            await self.registry.deregister(service, "1")

    async def acting_for(self, service: str) -> AbstractContextManager[None]:
        """Use an identity that may only register the service."""
        name = service.replace("/", "-")
        token_hash = sha256_of(name)
        if name not in self.node.catalog.identities.by_name:
            await self.node.write_own([PutIdentity(name, Grants(register=(service,)), token_hash)])
        return using_principal(Principal(self.node.writes, token_hash))

    async def close(self) -> None:
        self.fault = ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        await asyncio.sleep(SETTLE_S)

    async def open(self, seconds: float = SETTLE_S) -> None:
        self.fault = None
        await asyncio.sleep(seconds)

    async def die(self, host: str = HOST, **fields: Any) -> None:
        """Register 'orders', let it pass, and close its port."""
        await self.register("orders", host, is_checked=True, **fields)
        await self.open()
        await self.close()

    def health(self, service: str = "orders") -> str:
        return self.node.catalog.services.record((service, "1")).health

    def problems(self) -> list[str]:
        assert not self.node.problems.crashes
        return [each.message for each in self.node.problems.current()]


@pytest.fixture
async def port(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Port]:
    node = await open_node(NodeConfig(), on_fatal=lambda error: None)
    await node.write_own([SetAccess(is_enforced=True, is_first=True)])
    assert node.catalog.identities.is_enforced
    port, runner = Port(node), CheckRunner(node, probe.Probes(Dialer()))
    runner.attach(NoPeers())
    monkeypatch.setattr(probe, "_exchange", port.exchange)
    monkeypatch.setattr("waypost._server.features.checks.runner.SCAN_SHARE", 0)
    runner._random.seed(0)
    runner.start()
    try:
        yield port
    finally:
        await runner.stop()
        await node.stop()
    assert not node.problems.crashes


@pytest.mark.parametrize("listens_first", [False, True])
async def test_instance_stays_out_until_the_taker_leaves(port: Port, listens_first: bool) -> None:
    await port.die()
    if listens_first:
        await port.open(5)
        assert port.health() == "passing"
    await port.register("billing")
    await port.open()
    assert (port.health(), port.health("billing")) == ("critical", "passing")
    [message] = port.problems()
    assert "orders" in message
    assert "billing" in message

    await port.deregister("billing")
    await port.open()
    assert (port.health(), port.problems()) == ("passing", [])


@pytest.mark.parametrize("with_checks", [False, True])
async def test_registering_again_ends_the_hold(port: Port, with_checks: bool) -> None:
    await port.die()
    await port.register("billing")
    await port.open()
    await port.register("orders", is_checked=with_checks)
    await port.open(1)
    await port.register("billing")
    await port.open()
    assert (port.health(), port.problems()) == ("passing", [])


async def test_restart_of_the_taker_does_not_make_it_a_sharer(port: Port) -> None:
    await port.die()
    await port.open(5)
    await port.register("billing")
    await port.open()
    await port.deregister("billing")
    await port.open(5)
    await port.register("billing")
    await port.open()
    assert port.health() == "critical"


async def test_refusal_and_hold_outlast_the_memory_of_a_node(port: Port) -> None:
    await port.die()
    port.forget()
    await asyncio.sleep(1)
    await port.register("billing")
    await port.open()
    port.forget()
    await port.open()
    assert port.health() == "critical"
    assert "billing" in port.problems()[0]


@pytest.mark.parametrize("first", ["orders", "billing"])
async def test_shared_address_survives_a_restart_of_its_program(port: Port, first: str) -> None:
    for service in sorted(["orders", "billing"], key=lambda name: name != first):
        await port.register(service, is_checked=service == "orders")
        await port.open()
    await port.deregister("billing")
    await port.close()
    port.forget()
    await asyncio.sleep(1)
    await port.register("billing")
    await port.open()
    assert (port.health(), port.problems()) == ("passing", [])


@pytest.mark.parametrize("listens_first", [False, True])
async def test_program_may_get_two_names_as_it_first_starts(
    port: Port, listens_first: bool
) -> None:
    await port.close()
    await port.register("orders", is_checked=True)
    await asyncio.sleep(SETTLE_S if listens_first else 5)
    if listens_first:
        await port.open(5)
    await port.register("billing")
    await port.open()
    assert port.health() == "passing"


@pytest.mark.parametrize(("delay_s", "health"), [(12, "passing"), (SETTLE_S, "critical")])
async def test_instance_has_not_passed_just_because_its_check_came_later(
    port: Port, delay_s: int, health: str
) -> None:
    """Nomad registers its server, then the checks, and then its client at the same address."""
    await port.close()
    await port.register("orders")
    await asyncio.sleep(0.1)
    check = Check("tcp", kind="tcp", target=f"{HOST}:80", interval_ms=2000)
    with await port.acting_for("orders"):
        await port.registry.write([PutCheck("orders", "1", "", check)])
    await asyncio.sleep(delay_s)
    await port.register("billing")
    await port.open()
    assert port.health() == health


async def test_recovered_instance_may_share_its_address(port: Port) -> None:
    await port.die()
    await port.open()
    await port.register("billing")
    await port.open()
    assert port.health() == "passing"


async def test_check_of_another_port_counts_only_without_one_of_its_own(port: Port) -> None:
    own, other = (Check(f"tcp{n}", kind="tcp", target=f"{HOST}:{n}") for n in (80, 5432))
    with await port.acting_for("orders"):
        instance = Instance("orders", "1", HOST, 80)
        await port.registry.register(instance, ttl_ms=0, checks=(own, other))
    catalog = port.node.catalog
    record = catalog.services.record(("orders", "1"))
    states = catalog.checks.own(("orders", "1"))

    assert [state.check.id for state in probes_of(record, states)] == ["tcp80"]
    others = tuple(state for state in states if state.check.id != "tcp80")
    assert probes_of(record, others) == list(others)


async def test_only_a_refusal_counts(port: Port) -> None:
    await port.register("orders", is_checked=True)
    await port.open()
    port.fault = OSError(errno.EHOSTUNREACH, "No route to host")
    await asyncio.sleep(SETTLE_S)
    await port.register("billing")
    await port.open()
    assert port.health() == "passing"


@pytest.mark.parametrize(
    ("orders", "billing", "health"),
    [
        ({}, {"port": 81}, "passing"),
        ({}, {"port": 81, "ports": {"metrics": 80}}, "critical"),
        ({}, {"meta": {SITE_KEY: "west"}}, "passing"),
        ({"node": "a"}, {"node": "b"}, "critical"),
        ({"host": "2001:db8::1"}, {"host": "2001:DB8:0::1"}, "critical"),
        ({"host": "127.0.0.1", "node": "a"}, {"host": "localhost", "node": "a"}, "critical"),
        ({"host": "127.0.0.1", "node": "a"}, {"host": "127.0.0.1", "node": "b"}, "passing"),
        ({"host": "127.0.0.1"}, {"host": "127.0.0.1", "sender": "127.0.0.1"}, "critical"),
        ({"host": "127.0.0.1"}, {"host": "127.0.0.1", "sender": "192.0.2.7"}, "passing"),
    ],
)
async def test_which_addresses_are_the_same(
    port: Port, orders: dict[str, Any], billing: dict[str, Any], health: str
) -> None:
    await port.die(**orders)
    await port.register("billing", **billing)
    await port.open()
    assert port.health() == health


async def test_taker_is_named_only_to_those_who_may_see_it(port: Port) -> None:
    await port.die()
    await port.register("billing")
    await port.open()
    [problem] = port.guard._problems(lambda name: name == "orders", False)
    assert "billing" not in f"{problem}{port.node.catalog.checks.own(('orders', '1'))}"
    assert not list(port.guard._problems(lambda name: name == "billing", False))


@pytest.mark.parametrize(
    ("orders", "billing", "health"),
    [
        ("prod/orders", "prod/billing", "critical"),
        ("prod/orders", "staging/billing", "passing"),
        ("orders", "staging/billing", "passing"),
        ("prod/orders", "billing", "passing"),
    ],
)
async def test_only_the_same_namespace_takes_an_address(
    port: Port, orders: str, billing: str, health: str
) -> None:
    await port.register(orders, is_checked=True)
    await port.open()
    await port.close()
    await port.register(billing)
    await port.open()
    assert port.health(orders) == health


@pytest.mark.parametrize(("delay_s", "health"), [(5, "passing"), (SETTLE_S, "critical")])
async def test_instance_that_has_never_passed_may_get_a_second_name_only_at_its_start(
    port: Port, delay_s: int, health: str
) -> None:
    await port.close()
    await port.register("orders", is_checked=True)
    await asyncio.sleep(delay_s)
    await port.register("billing", is_checked=True)
    await asyncio.sleep(SETTLE_S)
    await port.open()
    assert port.health() == health


async def test_earlier_user_of_the_address_does_not_share_it(port: Port) -> None:
    await port.register("billing")
    await port.deregister("billing")
    await port.die()
    await port.register("billing")
    await port.open()
    assert port.health() == "critical"


async def test_registering_again_makes_the_taker_a_sharer(port: Port) -> None:
    await port.die()
    await port.register("billing")
    await port.open()
    await port.register("orders")
    await port.open()
    await port.deregister("billing")
    await port.close()
    await port.register("billing")
    await port.open()
    assert port.health() == "passing"


async def test_reason_of_a_held_instance_omits_the_id_of_the_hold(port: Port) -> None:
    await port.die()
    await port.register("billing")
    await port.open()

    record = port.node.catalog.services.record(("orders", "1"))
    assert reason_of(record) == instance_view(record).why == "another service has taken its address"


async def test_hold_does_not_change_the_owner_or_its_usage(port: Port) -> None:
    await port.die()
    owned = port.node.catalog.owners.owned
    before = owned["orders", "1"]
    await port.register("billing")
    await port.open()
    assert (port.health(), owned["orders", "1"].owner) == ("critical", "orders")
    await port.deregister("billing")
    await port.open()
    assert owned["orders", "1"] == before


@pytest.mark.parametrize("ending", ["taker leaves", "instance returns", "other namespace"])
async def test_stored_hold_of_release_1_1_ends(port: Port, ending: str) -> None:
    taker, check_id = "billing", "_address_taken:0c95e93653a0a300"
    if ending == "other namespace":
        taker, check_id = "staging/billing", "_address_taken:a9ced0149bdb1b2a"
    await port.register("orders", is_checked=True)
    await port.register(taker)
    hold = Check(check_id, "Address taken", "manual")
    await port.node.write_own([PutCheck("orders", "1", "", hold, "critical", "")])
    port.forget()
    await port.open()

    if ending != "other namespace":
        assert port.health() == "critical"
        await (port.deregister(taker) if ending == "taker leaves" else port.register("orders"))
        await port.open()
    assert (port.health(), port.problems()) == ("passing", [])
