"""A probe that times out on an agent is a silence, and not a failure."""

import pytest

from tests.support.check_targets import hangs, ok, target
from tests.unit.server.features.checks.reporting_machines import Machines
from tests.unit.server.features.checks.reporting_machines import machines as machines  # noqa: PLC0414
from waypost._base.protocol.health_checks import Check, by_agent
from waypost._base.protocol.native.agent_wire import AgentReport, AgentResults
from waypost._compat.agent.checks import LocalChecks
from waypost._server.transport.dialer import Dialer

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


@pytest.mark.parametrize("is_connected", [True, False])
@pytest.mark.parametrize(
    ("steps", "is_kept"),
    [("hang", True), ("503 hang", False), ("hang 503", False), ("hang 503 hang", False)],
)
async def test_timeout_on_an_agent_is_a_silence_unless_the_check_failed(
    machines: Machines, steps: str, is_kept: bool, is_connected: bool
) -> None:
    await machines.add("m1", "web")
    local, sender = LocalChecks(Dialer(), lambda: None), AgentReport("m1", machines.addresses["m1"])
    async with target(ok()) as server:
        url = f"http://127.0.0.1:{server.port}/"
        check = Check("c", kind="http", target=url, registered_from=by_agent("m1", ""))
        await machines.checks.put("web", "m1", check, status="passing")
        local.update((await machines.agents.machine_checks.entries("m1")).probed)
        for step in steps.split():
            server.handler = hangs if step == "hang" else ok(status=step)
            await machines.run(30)
            if is_connected:
                await machines.agents.machine_checks.store(
                    AgentResults(sender, results := local.take_batch())
                )
                local.confirm(results)
        await machines.agents.machine_checks.store(AgentResults(sender, local.take_batch()))
        local.update({})
        await machines.run(1)

    record = machines.node.catalog.services.record(("web", "m1"))
    assert (record.suspect, bool(machines.usable())) == (is_kept, is_kept)
