"""A node compares the records of deployed applications with their replicas."""

from collections.abc import AsyncIterator
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from tests.support.applications import (
    BUILD,
    CURRENT,
    DECLARATIONS,
    FOLDER,
    OLD,
    api_replica,
    placed,
    shop,
    store_record,
)
from tests.support.nodes import LocalServer, running_server
from tests.unit.server.api.tokens import act_as, enforce
from tests.virtual.deployment import advance
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native.applications import RecordedRelease
from waypost._base.protocol.native.commands import (
    Apply,
    Attach,
    Command,
    Deregister,
    Detach,
    RecordRun,
    Refused,
    Suspect,
)
from waypost._base.protocol.native.declarations import DeclaredService, DeclaredWorker
from waypost._base.protocol.native.placements import PlacementHealth, ReplicaGroup
from waypost._base.protocol.problems import NodeProblem
from waypost._server.catalog.configuration.applications import DEPLOY_SILENCE_MS
from waypost._server.registry.node import Node
from waypost.errors import Denied
from waypost.model import Health

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow, pytest.mark.grants("operate")]

PAST_GRACE_S = 18
SESSION = Attach("session", "elsewhere", 600_000, 600_000)


@pytest.fixture
async def server() -> AsyncIterator[LocalServer]:
    async with running_server() as server:
        await write(server, DECLARATIONS)
        yield server


async def write(server: LocalServer, *commands: Command) -> None:
    done = await server.registry.write(list(commands))
    assert not any(isinstance(outcome, Refused) for outcome in done.outcomes), done


def run_of(name: str, host: str, version: str = CURRENT) -> RecordRun:
    return RecordRun(name, f"{host}-{version}", host, version, SESSION.session)


async def placements(server: LocalServer) -> list[PlacementHealth]:
    found = await server.features.applications.listed()
    return found.applications[0].placements


async def states(server: LocalServer) -> list[str]:
    return [f"{row.machine} {row.program} {row.state}" for row in await placements(server)]


def problems(server: LocalServer) -> dict[str, str]:
    found = server.node.problems.current()
    return {problem.kind: problem.message for problem in found if "Replica" in problem.kind}


async def lasting_problems(server: LocalServer) -> dict[str, str]:
    await advance(PAST_GRACE_S)
    return problems(server)


async def test_placement_has_its_record_and_its_replicas(server: LocalServer) -> None:
    await store_record(server, shop(placed("api", "m1", replicas=3)))
    await write(server, api_replica("m1", OLD))
    await advance(20)
    await write(server, api_replica("m1"), api_replica("m1", number=2))
    await advance(5)

    [placement] = await placements(server)

    assert placement.age_ms == pytest.approx(5_000, abs=500)
    assert replace(placement, age_ms=None) == PlacementHealth(
        machine="m1",
        program="api",
        kind="service",
        state="missing",
        version=CURRENT,
        wanted=3,
        missing=1,
        unrecorded=1,
        replicas=[ReplicaGroup(OLD, "passing", 1), ReplicaGroup(CURRENT, "passing", 2)],
        age_ms=None,
        folder=FOLDER,
        build=BUILD,
    )


@pytest.mark.parametrize(
    ("health", "state"),
    [("passing", "healthy"), ("critical", "unhealthy"), ("draining", "draining")],
)
async def test_replica_is_present_in_any_health(
    server: LocalServer, health: Health, state: str
) -> None:
    await store_record(server, shop(placed("api", "m1", replicas=2)))
    await write(server, api_replica("m1"), api_replica("m1", number=2, health=health))

    assert await states(server) == [f"m1 api {state}"]
    assert not await lasting_problems(server)


async def test_lost_machine_is_one_problem_until_it_is_left_out(server: LocalServer) -> None:
    api = placed("api", "m1", "m2")
    await store_record(server, shop(api, placed("mail", "m1", "m2"), placed("backup", "m2")))
    await write(server, SESSION, api_replica("m1"), run_of("mail", "M1.example.com"))

    await advance(14)
    assert not problems(server)
    await advance(4)
    assert (
        "No deployed program on m2 responds: shop (api, mail). "
        in problems(server)["ReplicaMissing"]
    )
    await advance(minutes=2)
    assert problems(server).keys() == {"ReplicaMissing"}

    without = placed("api", "m1", retired={"m2": api.machines["m2"]})
    await store_record(server, shop(without, placed("mail", "m1"), deploy=2))
    await advance(2)
    assert not problems(server)
    assert await states(server) == ["m1 api healthy", "m1 mail running"]


def kinds(server: LocalServer) -> list[str]:
    found = server.node.problems.current()
    return sorted(problem.kind for problem in found if problem.scope == "clients")


async def lose_m2(server: LocalServer) -> None:
    await store_record(server, shop(placed("api", "m1", "m2"), placed("mail", "m1", "m2")))
    lost = api_replica("m2")
    await write(server, SESSION, api_replica("m1"), lost)
    await write(server, Deregister("api", lost.instance.id, crash="connection lost"))
    await write(server, run_of("mail", "m1"))
    await advance(3)
    assert "ServiceDegraded" in kinds(server)
    await advance(PAST_GRACE_S)


async def test_lost_machine_explains_the_services_that_it_degrades(server: LocalServer) -> None:
    await lose_m2(server)

    assert kinds(server) == ["ReplicaMissing"]
    assert "That leaves fewer replicas of api" in problems(server)["ReplicaMissing"]
    # A reader who may not see machines still learns that the service is degraded.
    public = server.node.problems.current(with_private=False)
    assert "ServiceDegraded" in {problem.kind for problem in public}


async def test_lost_machine_hides_no_program_that_is_down(server: LocalServer) -> None:
    await store_record(server, shop(placed("api", "m2")))
    lost = api_replica("m2")
    await write(server, lost, Deregister("api", lost.instance.id, crash="connection lost"))
    await advance(PAST_GRACE_S)

    assert kinds(server) == ["ReplicaMissing", "ServiceDown"]


async def test_lost_machine_hides_no_fault_elsewhere(server: LocalServer) -> None:
    await lose_m2(server)
    api = api_replica("m1")
    for _ in range(3):
        await write(server, Deregister("api", api.instance.id, crash="exited"))
        await write(server, api)
    await advance(3)

    assert kinds(server) == ["ReplicaMissing", "ServiceDegraded"]


async def test_lost_machine_joins_the_problem_of_its_node(server: LocalServer) -> None:
    unreachable = NodeProblem("MemberDown", "error", "It is away.", "m2 at 10.0.0.2:8300")
    server.node.problems.add_permanent(unreachable)
    await lose_m2(server)

    assert kinds(server) == []
    problem = server.node.problems.current()[0]
    assert problem.message.startswith("It is away. No deployed program on m2 responds")


async def test_crash_loop_is_not_missing_between_two_starts(server: LocalServer) -> None:
    await store_record(server, shop(placed("api", "m1"), placed("mail", "m1")))
    api = api_replica("m1")
    for number in range(3):
        run = replace(run_of("mail", "m1"), id=str(number), session="", failure="exited")
        await write(server, api)
        await write(server, run, Deregister("api", api.instance.id, crash="exited"))
    await advance(PAST_GRACE_S)

    rows = await placements(server)
    assert [(row.state, row.is_crashing) for row in rows] == [("unhealthy", True)] * 2
    assert kinds(server) == ["ServiceDown", "WorkerDown"]


async def test_silent_replica_is_missing_and_never_unrecorded(server: LocalServer) -> None:
    await store_record(server, shop(placed("api", "m1")))
    replicas = [replace(api_replica(name), session=SESSION.session) for name in ("m1", "m2")]
    done = await server.registry.write([SESSION, *replicas])
    attachment = done.outcomes[0]
    assert isinstance(attachment, int)

    await write(server, Suspect(SESSION.session, attachment))

    assert (await lasting_problems(server)).keys() == {"ReplicaMissing"}
    assert await states(server) == ["m1 api missing", "m2 api lost"]


async def test_crash_loop_is_one_lasting_problem(server: LocalServer) -> None:
    await store_record(server, shop(placed("api", "m1")))
    replica = api_replica("m1")
    seen = list[bool]()

    for _ in range(6):
        for command in replica, Deregister("api", replica.instance.id):
            await write(server, command)
            await advance(3)
            seen.append(bool(problems(server)))

    assert all(seen[-5:])
    await write(server, replica)
    await advance(12)
    assert not problems(server)


async def test_slow_restart_is_no_problem(server: LocalServer) -> None:
    await store_record(server, shop(placed("api", "m1")))
    await advance(12)
    await write(server, api_replica("m1"))

    assert not await lasting_problems(server)
    assert not server.node.problems.recent(server.node.clock())


@pytest.mark.parametrize(("machine", "version"), [("m1", OLD), ("m2", CURRENT)])
async def test_other_version_or_machine_is_a_problem_until_it_drains(
    server: LocalServer, machine: str, version: str
) -> None:
    await store_record(server, shop(placed("api", "m1")))
    await write(server, api_replica("m1"), api_replica(machine, version))

    await advance(14)
    assert not problems(server)
    await advance(4)
    assert f"on {machine} (api) that" in problems(server)["ReplicaUnrecorded"]
    assert f"{machine} api unrecorded" in await states(server)

    await write(server, api_replica(machine, version, health="draining"))
    await advance(2)
    assert not problems(server)


async def test_deploy_excuses_other_versions_until_it_falls_silent(server: LocalServer) -> None:
    await store_record(server, shop(placed("api", "m1"), is_deploying=True))
    await write(server, api_replica("m1", OLD), api_replica("m2"))

    await advance(DEPLOY_SILENCE_MS / 1000 - 1)
    assert not problems(server)
    assert await states(server) == ["m1 api deploying", "m2 api deploying"]

    await advance(1)
    assert (await lasting_problems(server)).keys() == {"ReplicaMissing", "ReplicaUnrecorded"}


async def test_job_shows_its_latest_run_on_each_machine(server: LocalServer) -> None:
    machines = "m1", "m2", "m3", "m4", "m5"
    await store_record(server, shop(placed("backup", *machines, is_scheduled=True)))
    await write(
        server,
        SESSION,
        RecordRun("backup", "1", "m1", CURRENT, exit_code=1, failure="exited with code 1"),
        RecordRun("backup", "2", "m1", CURRENT, exit_code=0),
        RecordRun("backup", "3", "m2", CURRENT, exit_code=1, failure="exited with code 1"),
        run_of("backup", "m3"),
        replace(SESSION, session="killed"),
        RecordRun("backup", "4", "m4", CURRENT, "killed"),
        Detach("killed"),
    )

    found = [placement.state for placement in await placements(server)]

    assert found == ["succeeded", "failed", "running", "lost", "scheduled"]
    assert not await lasting_problems(server)


async def test_one_time_job_without_a_run_is_done(server: LocalServer) -> None:
    await store_record(server, shop(placed("backup", "m1")))

    assert await states(server) == ["m1 backup done"]


async def test_job_may_finish_in_an_earlier_version(server: LocalServer) -> None:
    await write(server, SESSION, run_of("backup", "m1", "r1-000000"))
    await store_record(server, shop(placed("backup", "m1", history=(OLD, CURRENT))))
    await advance(1)
    await write(server, run_of("backup", "m2", OLD))  # As after a reconnection.
    assert not await lasting_problems(server)

    await write(server, run_of("backup", "m1", "r13-ffffff"))
    assert (await lasting_problems(server)).keys() == {"ReplicaUnrecorded"}


@pytest.mark.parametrize("is_taken", [False, True])
async def test_program_that_left_its_source_is_skipped(server: LocalServer, is_taken: bool) -> None:
    await store_record(server, shop(placed("api", "m1")))
    await write(server, Apply("shop", prunes=True))
    if is_taken:
        await write(server, replace(DECLARATIONS, source="other"))

    assert not await placements(server)
    assert not await lasting_problems(server)


async def test_cut_off_node_reports_nothing_and_begins_a_new_grace(server: LocalServer) -> None:
    await store_record(server, shop(placed("api", "m1")))
    assert await lasting_problems(server)

    with patch.object(Node, "is_cut_off", True):
        assert not problems(server)
        assert (await server.features.applications.listed()).is_cut_off
        await advance(2)

    await advance(13)
    assert not problems(server)
    assert await lasting_problems(server)


async def test_only_viewers_see_applications_and_their_problems(server: LocalServer) -> None:
    await store_record(server, shop(placed("api", "m1")))
    await enforce(server, {"viewer": Grants(viewer=True), "caller": Grants(resolve=("*",))})
    assert await lasting_problems(server)

    public = server.node.problems.current(with_private=False)
    assert "ReplicaMissing" not in {problem.kind for problem in public}

    act_as(server, "viewer")
    assert await states(server) == ["m1 api missing"]

    act_as(server, "caller")
    with pytest.raises(Denied, match="view the deployed applications"):
        await states(server)


async def test_data_that_an_interrupted_move_has_stopped_is_missing(server: LocalServer) -> None:
    program = placed("api", "m1")
    stopped = replace(program, machines={}, retired=program.machines, data=("m1",))
    await store_record(server, shop(stopped))

    assert await states(server) == ["m1 api missing"]


async def test_failure_of_a_later_version_is_not_that_of_a_one_time_job(
    server: LocalServer,
) -> None:
    await store_record(server, shop(placed("backup", "m1")))

    await write(server, RecordRun("backup", "id", "m1", "r13-abcdef", "", 1, "exited with code 1"))

    assert await states(server) == ["m1 backup done"]


@pytest.mark.parametrize("is_deploying", [False, True])
async def test_partial_release_is_shown_once_its_deploy_has_ended(
    server: LocalServer, is_deploying: bool
) -> None:
    await store_record(server, shop(unfinished=(FOLDER,), is_deploying=is_deploying))

    [application] = (await server.features.applications.listed()).applications

    assert application.is_unfinished != is_deploying


async def test_accepted_releases_are_listed_by_name(server: LocalServer) -> None:
    releases = [RecordedRelease(folder=f"/srv/r{n}", is_accepted=n < 8) for n in range(1, 9)]
    await store_record(server, shop(current="/srv/r1", releases=tuple(releases)))

    [application] = (await server.features.applications.listed()).applications

    assert application.release == "r1"
    assert application.releases == ["r7", "r6", "r5", "r4", "r3", "r1"]


async def test_last_good_release_precedes_a_failed_one(server: LocalServer) -> None:
    releases = (RecordedRelease(folder="/srv/r2", is_accepted=True, previous="/srv/r1"),)
    failed = {"/releases": ("/srv/r2",)}
    await store_record(server, shop(current="/srv/r2", releases=releases, rejections=failed))

    [application] = (await server.features.applications.listed()).applications

    assert (application.release, application.last_good_release) == ("r2", "r1")


async def test_program_that_keeps_crashing_is_unhealthy(server: LocalServer) -> None:
    await store_record(server, shop(placed("api", "m1", "m2"), placed("mail", "m1")))
    api = api_replica("m1")
    await write(server, SESSION, api, api_replica("m2"))

    for number in range(3):
        run = replace(run_of("mail", "m1"), id=str(number), session="", failure="exited")
        await write(server, run, Deregister("api", api.instance.id, crash="exited"))
        await write(server, api)
    await write(server, run_of("mail", "m1"))

    assert await states(server) == ["m1 api unhealthy", "m1 mail unhealthy", "m2 api healthy"]


async def test_deploy_is_not_interrupted_while_a_program_may_stop(server: LocalServer) -> None:
    await store_record(server, shop(is_deploying=True, stop_ms=60_000))
    await advance(DEPLOY_SILENCE_MS / 1000 + 30)

    [application] = (await server.features.applications.listed()).applications

    assert application.is_deploying


async def test_crash_of_a_deployed_service_points_to_its_log(server: LocalServer) -> None:
    await store_record(server, shop(placed("api", "m1")))
    api = api_replica("m1")
    await write(server, api, Deregister("api", api.instance.id, crash="exited"))
    await advance(3)

    [problem] = server.node.problems.of_service("api")

    assert "'waypost logs /api'" in problem.message
    assert "deregister" not in problem.message


async def test_paused_programs_are_no_problem_despite_their_minimum(server: LocalServer) -> None:
    declared = {"services": {"api": DeclaredService()}, "workers": {"mail": DeclaredWorker()}}
    failed = replace(run_of("backup", "m1"), session="", exit_code=1, failure="exited with code 1")
    await write(server, replace(DECLARATIONS, **declared), failed)
    names = "api", "mail", "backup"

    async def kinds_with(replicas: int, deploy: int) -> set[str]:
        programs = (placed(name, "m1", replicas=replicas) for name in names)
        await store_record(server, shop(*programs, deploy=deploy))
        await advance(2 * PAST_GRACE_S)
        return {problem.kind for problem in server.node.problems.current()}

    faults = {"ReplicaMissing", "ServiceDown", "WorkerDown", "JobFailed"}
    assert await kinds_with(1, deploy=1) >= faults
    assert not faults & await kinds_with(0, deploy=2)
    assert [(row.state, row.is_paused) for row in await placements(server)] == [("done", True)] * 3
    programs = (await server.features.applications.programs()).programs
    assert [(each.state, each.label) for each in programs] == [("absent", "paused")] * 2
    assert [each.is_paused for each in await server.features.diagnostics.states()] == [True]
    assert await kinds_with(1, deploy=3) >= faults
