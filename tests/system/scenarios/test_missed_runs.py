"""``JobMissed`` survives the restarts of nodes, and an outage or a restore does not cause it."""

import pytest
from msgspec.structs import replace

from tests.support.applications import DECLARATIONS, placed, shop
from tests.virtual.deployment import Deployment, advance
from waypost._base.protocol.native.configuration import ConfigurationRequest
from waypost._client.admin import request_configuration, write_application

pytestmark = pytest.mark.virtual_time


async def deploy_job(deployment: Deployment) -> None:
    """Deploy a job that is due in 30 s, and then at least every two minutes."""
    job = placed("backup", "m1", is_scheduled=True)
    timer = replace(job.machines["m1"], due_in_ms=30_000, gap_ms=120_000)
    operator = deployment.operator_at(deployment.leader)
    await request_configuration(operator, ConfigurationRequest("apply", DECLARATIONS))
    await write_application(operator, shop(replace(job, machines={"m1": timer})), 0, [])


def alarms(deployment: Deployment) -> set[bool]:
    """Return for the ready nodes whether they report a missed run."""
    nodes = [node.server.node for node in deployment.nodes if node.is_ready]
    return {any(each.kind == "JobMissed" for each in node.problems.current()) for node in nodes}


@pytest.mark.outside_gate("Six minutes of three nodes take many seconds.")
async def test_restart_of_the_leader_neither_delays_nor_ends_the_problem(
    deployment: Deployment,
) -> None:
    await deployment.start_cluster()
    await deploy_job(deployment)
    await advance(60)
    await deployment.restart(deployment.leader)
    await advance(275)
    assert alarms(deployment) == {True}

    for node in deployment.nodes:
        await deployment.restart(node)
        await advance(1)
        assert alarms(deployment) == {True}


@pytest.mark.parametrize("fault", ["outage", "restore"])
async def test_unwatched_time_is_excused_once(deployment: Deployment, fault: str) -> None:
    await deployment.start_cluster("a")
    await deploy_job(deployment)
    if fault == "outage":
        with deployment.killed(*deployment.nodes):
            await advance(minutes=10)
    else:
        backup = await deployment.back_up()
        await advance(minutes=6)
        await deployment.restore(backup)

    await advance(minutes=7)
    assert alarms(deployment) == {False}
    await advance(40)
    assert alarms(deployment) == {True}

    await deployment.restart(deployment.nodes[0])
    await advance(1)
    assert alarms(deployment) == {True}
