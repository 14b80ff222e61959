"""Many silent agents pause eviction, and a single dead machine does not.

The tests run on virtual time, with the real session TTL.
"""

import asyncio
from collections.abc import AsyncIterator, Callable

import pytest

from waypost._protocol.commands import OpenLockSession, PutCheck
from waypost._protocol.health_checks import ALIVE, Check
from waypost._protocol.offers import serving
from waypost._protocol.wire import AgentReport
from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.catalog.tables.lock_sessions import bound_check
from waypost._server.catalog.tables.ownership import NODE, Share
from waypost._server.cluster.startup import NodeConfig, open_node
from waypost._server.features.checks.agent_sessions import AgentOperations
from waypost._server.features.checks.operations import CheckOperations
from waypost._server.features.checks.probe import Probes
from waypost._server.features.checks.runner import CheckRunner
from waypost._server.registry.no_peers import NoPeers
from waypost._server.registry.node import Node
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.registry.sessions import eviction_pause
from waypost._server.transport.dialer import Dialer
from waypost.model import Instance, is_pickable

pytestmark = pytest.mark.virtual_time


class Machines:
    """A node, and machines that report once per second unless they are silent."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.registry = NodeRegistry(node)
        dialer = Dialer()
        self.runner = CheckRunner(node, NoPeers(), Probes(dialer))
        self.checks = CheckOperations(self.registry, self.runner, dialer.allowed)
        self.agents = AgentOperations(self.registry, self.checks)
        self.addresses: dict[str, str] = {}
        self.silent: set[str] = set()
        self.renewed: list[tuple[str, str]] = []
        """The service and machine of each TTL check that is renewed through its agent."""

    async def add(self, name: str, *services: str, owner: str = "", ttl_ms: int = 0) -> None:
        host = self.addresses[name] = f"127.0.1.{len(self.addresses) + 1}"
        await self.agents.report(AgentReport(name, host))
        self.node.catalog.owners.put((NODE, name), Share(owner, 0))
        for service in services:
            await self.registry.register(Instance(service, name, host, 1, node=name), ttl_ms=0)
            self.node.catalog.owners.put((service, name), Share(service, 1))
            if ttl_ms:
                check = Check("ttl", ttl_ms=ttl_ms, deregister_after_ms=1_000)
                await self.checks.put(service, name, check, status="passing")
                self.renewed.append((service, name))

    async def run(self, seconds: int) -> None:
        for _ in range(seconds):
            for name in self.addresses.keys() - self.silent:
                await self.agents.report(AgentReport(name, self.addresses[name]))
            for service, name in self.renewed:
                if name not in self.silent:
                    await self.checks.report(service, name, "ttl", "passing")
            await asyncio.sleep(1)

    async def cut(self, *names: str, seconds: int) -> None:
        await self.run(2)
        self.silent.update(names)
        await self.run(seconds)

    def usable(self, service: str = "web") -> list[str]:
        return [record.instance.id for record in serving(self.node.catalog.records(service), None)]

    def track(self, measure: Callable[[], int]) -> list[int]:
        """Return a list that receives a measurement after every log entry."""
        values: list[int] = []

        def record(*_: object) -> None:
            values.append(measure())

        self.node.observers.on_applied.append(record)
        return values


@pytest.fixture
async def machines(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Machines]:
    monkeypatch.setattr("waypost._server.features.checks.runner.SCAN_SHARE", 0)
    machines = Machines(await open_node(NodeConfig(), on_fatal=lambda error: None))
    machines.runner.start()
    try:
        yield machines
    finally:
        await machines.runner.stop()
        await machines.node.stop()


@pytest.mark.parametrize("ttl_ms", [0, 2_000, 15_000])
async def test_service_on_two_machines_survives_if_a_third_agent_is_silent(
    machines: Machines, ttl_ms: int
) -> None:
    await machines.add("m1", "web", ttl_ms=ttl_ms)
    await machines.add("m2", "web", ttl_ms=ttl_ms)
    await machines.add("consumer")
    sizes = machines.track(lambda: len(machines.usable()))

    await machines.cut("m1", "m2", "consumer", seconds=25)
    assert machines.usable() == ["m1", "m2"]
    assert machines.node.eviction_pause.instances_kept == 2

    # An agent delivers the renewals of its services some time after its first report.
    renewed, machines.renewed = machines.renewed, []
    machines.silent.clear()
    await machines.run(3)
    machines.renewed = renewed
    await machines.run(10)
    assert [record.why for record in machines.node.catalog.records("web")] == ["", ""]
    assert all(map(is_pickable, machines.node.catalog.records("web")))
    assert machines.node.eviction_pause.instances_kept == 0
    assert min(sizes) > 0


async def test_pause_keeps_no_locks_and_prefers_responsive_machines(machines: Machines) -> None:
    for name in ("m1", "m2", "m3", "m4"):
        await machines.add(name, "web")
    lock_session = OpenLockSession("lock", "", "m1", 0, "release", 0, (bound_check("", ALIVE),))
    assert (await machines.registry.write([lock_session])).outcomes[0]

    await machines.cut("m1", "m2", "m3", seconds=6)

    assert machines.node.eviction_pause.instances_kept == 3
    assert machines.usable() == ["m4"]
    await machines.registry.write([lock_session])
    assert machines.node.catalog.lock_sessions.find("lock") is None


async def test_pause_is_bounded(machines: Machines, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(eviction_pause, "PAUSE_NS", 5_000_000_000)
    for name in ("m1", "m2", "m3"):
        await machines.add(name, "web")

    await machines.cut("m1", "m2", "m3", seconds=9)
    assert len(machines.usable()) == 3

    await machines.run(4)
    records = machines.node.catalog.records("web")
    assert [(record.health, record.suspect) for record in records] == [("critical", False)] * 3


async def test_dead_machine_with_many_providers_counts_once(machines: Machines) -> None:
    await machines.add("m1", "web", "api", "mail", ttl_ms=3_000)
    for service in ("leased", "also-leased"):
        instance = Instance(service, "i", machines.addresses["m1"], 1)
        await machines.registry.register(instance, ttl_ms=8_000)

    await machines.cut("m1", seconds=7)

    assert not any(map(machines.usable, ("web", "api", "mail", "leased", "also-leased")))


async def test_two_dead_machines_lose_their_services_within_ten_seconds(machines: Machines) -> None:
    await machines.add("m1", "web", "api")
    await machines.add("m2", "web")
    await machines.add("m3", "web")

    await machines.cut("m1", "m2", seconds=9)

    assert (machines.usable(), machines.usable("api")) == (["m3"], [])


async def test_service_keeps_its_only_two_machines_while_both_are_silent(
    machines: Machines,
) -> None:
    await machines.add("m1", "web")
    await machines.add("m2", "web")

    await machines.cut("m1", "m2", seconds=30)

    assert machines.usable() == ["m1", "m2"]


@pytest.mark.parametrize(
    ("owners", "is_paused"),
    [
        (("shared", "shared", "shared"), True),
        (("m1", "m2", "m3"), True),
        (("m1@machines", "m2@machines", "m3@machines"), True),
        (("m1@machines", "a@hostile", "b@hostile"), False),
        (("m1@machines", "hostile@machines", "hostile@machines"), False),
    ],
)
async def test_another_tenant_counts_as_one_provider(
    machines: Machines, owners: tuple[str, str, str], is_paused: bool
) -> None:
    await machines.add("m1", "web", owner=owners[0])
    await machines.add("m2", owner=owners[1])
    await machines.add("m3", owner=owners[2])

    await machines.cut("m1", "m2", "m3", seconds=11)

    assert bool(machines.usable()) == is_paused


async def test_critical_instance_is_not_deregistered_during_a_pause(machines: Machines) -> None:
    for name in ("m1", "m2", "m3"):
        await machines.add(name, "web")
    check = Check("own", kind="manual", deregister_after_ms=8_000)
    await machines.registry.write([PutCheck("web", "m1", "", check, "critical")])

    await machines.cut("m1", "m2", "m3", seconds=12)
    assert len(machines.node.catalog.rows("web")) == 3

    machines.silent.clear()
    await machines.run(8)
    assert len(machines.node.catalog.rows("web")) == 2


async def test_alias_on_the_same_machine_passes_during_a_pause(machines: Machines) -> None:
    await machines.add("m1", "web", "proxy")
    await machines.add("m2")
    await machines.add("m3")
    await machines.checks.put("proxy", "m1", Check("alias", kind="alias", target="web/m1"))

    await machines.cut("m1", "m2", "m3", seconds=8)

    assert machines.usable("proxy") == ["m1"]


async def test_pause_survives_a_restart_from_a_snapshot(machines: Machines) -> None:
    await machines.add("m1", "web")
    await machines.add("m2", "web")
    await machines.add("consumer")
    await machines.cut("m1", "m2", "consumer", seconds=10)

    await machines.runner.stop()
    machines.node.restored(load(dump(machines.node.catalog)))
    machines.runner = CheckRunner(machines.node, NoPeers(), Probes(Dialer()))
    machines.runner.start()
    await machines.run(20)

    assert machines.usable() == ["m1", "m2"]
