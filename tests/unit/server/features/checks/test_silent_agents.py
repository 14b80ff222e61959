"""The instances behind a silent agent are kept while their services need them.

The tests run on virtual time, with the real session TTL.
"""

import pytest

from tests.unit.server.features.checks.reporting_machines import Machines
from tests.unit.server.features.checks.reporting_machines import machines as machines  # noqa: PLC0414
from waypost._base.protocol.health_checks import ALIVE, Check, by_agent
from waypost._base.protocol.native.agent_wire import AgentReport, AgentResults
from waypost._base.protocol.native.commands import OpenLockSession, PutCheck, ReportCheck
from waypost._client.probes.probe import Probes
from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.catalog.tables.lock_sessions import bound_check
from waypost._server.features.checks.reachability import Reachability
from waypost._server.features.checks.runner import CheckRunner
from waypost._server.features.checks.silent_ports import ExpiredPorts
from waypost._server.registry.peers import NoPeers
from waypost._server.registry.sessions.port_evidence import RETURN_NS, PortState
from waypost._server.transport.dialer import Dialer
from waypost.model import Instance, is_pickable

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


@pytest.mark.parametrize("ttl_ms", [0, 2_000, 15_000])
async def test_service_on_two_machines_survives_their_silence(
    machines: Machines, ttl_ms: int
) -> None:
    await machines.add("m1", "web", ttl_ms=ttl_ms)
    await machines.add("m2", "web", ttl_ms=ttl_ms)
    await machines.add("consumer")
    sizes = machines.track(lambda: len(machines.usable()))

    await machines.cut("m1", "m2", "consumer", seconds=25)
    assert machines.usable() == ["m1", "m2"]
    assert len(machines.node.catalog.services.suspects) == 2

    # An agent delivers the renewals of its services some time after its first report.
    renewed, machines.renewed = machines.renewed, []
    machines.silent.clear()
    await machines.run(3)
    machines.renewed = renewed
    await machines.run(10)
    assert [record.why for record in machines.node.catalog.records("web")] == ["", ""]
    assert all(map(is_pickable, machines.node.catalog.records("web")))
    assert len(machines.node.catalog.services.suspects) == 0
    assert min(sizes) > 0


async def test_silence_keeps_no_locks_and_prefers_responsive_machines(machines: Machines) -> None:
    for name in ("m1", "m2", "m3", "m4"):
        await machines.add(name, "web")
    lock_session = OpenLockSession("lock", "", "m1", 0, "release", 0, (bound_check("", ALIVE),))
    assert (await machines.registry.write([lock_session])).outcomes[0]

    await machines.cut("m1", "m2", "m3", seconds=6)

    assert len(machines.node.catalog.services.suspects) == 3
    assert machines.usable() == ["m4"]
    await machines.registry.write([lock_session])
    assert machines.node.catalog.lock_sessions.find("lock") is None


@pytest.mark.parametrize("ttl_ms", [4_000, 6_000, 15_000])
async def test_only_instance_is_kept_until_one_ttl_after_its_agent_returns(
    machines: Machines, ttl_ms: int
) -> None:
    await machines.add("m1", "web", ttl_ms=ttl_ms)
    await machines.cut("m1", seconds=30)
    assert machines.usable() == ["m1"]

    machines.silent.clear()
    machines.renewed.clear()
    await machines.run(ttl_ms // 1000 - 1)
    assert machines.usable() == ["m1"]

    await machines.run(2)
    assert machines.usable() == []


async def test_ttl_check_that_expired_behind_a_live_agent_stays_critical(
    machines: Machines,
) -> None:
    await machines.add("m1", "web", ttl_ms=2_000)
    machines.renewed.clear()
    await machines.run(3)
    assert machines.usable() == []

    await machines.cut("m1", seconds=8)
    assert machines.usable() == []


async def test_evicted_instance_returns_with_its_agent(machines: Machines) -> None:
    for name in ("m1", "m2"):
        await machines.add(name, "web", ttl_ms=10_000)
    await machines.cut("m1", seconds=40)
    assert machines.node.catalog.services.record(("web", "m1")).health == "critical"

    machines.silent.clear()
    await machines.run(1)
    assert machines.usable() == ["m1", "m2"]


@pytest.mark.parametrize(
    ("first", "later", "is_kept"),
    [
        ("open", "unknown", True),
        ("closed", "closed", True),
        ("open", "closed", False),
        ("closed", "open", False),
    ],
)
async def test_refusal_behind_a_silent_agent_counts_unless_a_firewall_explains_it(
    machines: Machines, first: PortState, later: PortState, is_kept: bool
) -> None:
    class Port(Reachability):
        state = first

        async def port_state(self, host: str, port: int, seen_as: str, account: str) -> PortState:
            return self.state

    ExpiredPorts(machines.registry.node, port := Port(Dialer())).attach()
    await machines.add("m1")
    await machines.registry.register(Instance("web", "m1", "m1.invalid", 80, node="m1"), ttl_ms=0)
    await machines.cut("m1", seconds=10)

    port.state = later
    await machines.run(RETURN_NS // 10**9 + 3)

    assert bool(machines.usable()) == is_kept


async def test_agent_cannot_report_a_silence(machines: Machines) -> None:
    await machines.add("m1", "web")
    check = Check("c", kind="tcp", target="127.0.0.1:1", registered_from=by_agent("m1", ""))
    await machines.checks.put("web", "m1", check, status="passing")

    result = ReportCheck("web", "m1", "", "c", "critical", is_silent=True)
    await machines.agents.machine_checks.store(
        AgentResults(AgentReport("m1", machines.addresses["m1"]), [result])
    )

    assert machines.usable() == []


async def test_alias_of_a_silent_neighbor_does_not_alternate(machines: Machines) -> None:
    for name in ("m1", "m2"):
        await machines.add(name, "web", ttl_ms=2_000)
    await machines.registry.register(Instance("proxy", "m1", "127.0.1.1", 2, node="m1"), ttl_ms=0)
    await machines.checks.put("proxy", "m1", Check("alias", kind="alias", target="web/m1"))
    await machines.run(2)
    machines.renewed.clear()
    await machines.run(4)
    record = machines.node.catalog.services.record(("proxy", "m1"))

    await machines.run(12)

    assert (record.health, record.suspect) == ("passing", True)
    assert machines.node.catalog.services.record(("proxy", "m1")) == record


async def test_critical_instance_is_not_deregistered_while_the_agent_is_silent(
    machines: Machines,
) -> None:
    for name in ("m1", "m2", "m3"):
        await machines.add(name, "web")
    check = Check("own", kind="manual", deregister_after_ms=8_000)
    await machines.registry.write([PutCheck("web", "m1", "", check, "critical")])

    await machines.cut("m1", "m2", "m3", seconds=12)
    assert len(machines.node.catalog.rows("web")) == 3

    machines.silent.clear()
    await machines.run(22)
    assert len(machines.node.catalog.rows("web")) == 2


async def test_alias_on_the_same_machine_passes_while_the_agent_is_silent(
    machines: Machines,
) -> None:
    await machines.add("m1", "web", "proxy")
    await machines.add("m2")
    await machines.add("m3")
    await machines.checks.put("proxy", "m1", Check("alias", kind="alias", target="web/m1"))

    await machines.cut("m1", "m2", "m3", seconds=8)

    assert machines.usable("proxy") == ["m1"]


async def test_silence_survives_a_restart_from_a_snapshot(machines: Machines) -> None:
    await machines.add("m1", "web")
    await machines.add("m2", "web")
    await machines.add("consumer")
    await machines.cut("m1", "m2", "consumer", seconds=10)

    await machines.runner.stop()
    machines.node.restored(load(dump(machines.node.catalog)))
    machines.runner = CheckRunner(machines.node, Probes(Dialer()))
    machines.runner.attach(NoPeers())
    machines.runner.start()
    await machines.run(20)

    assert machines.usable() == ["m1", "m2"]
