"""The agents' sessions and the check runner follow the log, and a snapshot that skips entries."""

import pytest

from tests.unit.server.features.checks.reporting_machines import Machines
from tests.unit.server.features.checks.reporting_machines import machines as machines  # noqa: PLC0414
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native.agent_wire import AgentReport
from waypost.model import Instance

pytestmark = pytest.mark.virtual_time


async def version_of(machines: Machines, name: str) -> bytes:
    state = await machines.agents.report(AgentReport(name, machines.addresses[name]))
    return state.version


async def test_version_changes_only_with_the_machines_own_instances_and_checks(
    machines: Machines,
) -> None:
    await machines.add("m1")
    await machines.add("m2")
    other = await version_of(machines, "m2")
    versions = [await version_of(machines, "m1")]

    await machines.registry.register(Instance("web", "a", "127.0.1.1", 1, node="m1"), ttl_ms=0)
    versions.append(await version_of(machines, "m1"))
    await machines.checks.put("web", "a", Check("c", kind="manual"))
    versions.append(await version_of(machines, "m1"))
    await machines.checks.report("web", "a", "c", "passing")
    versions.append(await version_of(machines, "m1"))
    await machines.registry.register(Instance("web", "a", "127.0.1.1", 1), ttl_ms=0)
    versions.append(await version_of(machines, "m1"))

    assert len(set(versions)) == len(versions)
    assert await version_of(machines, "m1") == versions[-1]
    assert await version_of(machines, "m2") == other


async def test_snapshot_changes_the_version_and_the_running_checks(machines: Machines) -> None:
    node = machines.node
    await machines.add("m1", "web")
    _, chunks = node.dump()
    snapshot = list(chunks)
    await machines.checks.put("web", "m1", Check("c", ttl_ms=60_000))
    await machines.run(1)
    version = await version_of(machines, "m1")
    assert machines.runner.mine == 2

    node.restored(node.load(iter(snapshot)))
    await machines.run(1)

    assert await version_of(machines, "m1") != version
    assert machines.runner.mine == 1
