"""A node reports missed runs, the roles of a singleton, and kills at a memory limit."""

from collections.abc import AsyncIterator
from typing import Any

import pytest
from msgspec.structs import replace

from tests.support.applications import (
    CURRENT,
    DECLARATIONS,
    OLD,
    api_replica,
    placed,
    shop,
    store_record,
)
from tests.support.nodes import LocalServer, running_server
from tests.virtual.deployment import advance
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native.admin_wire import MemberView
from waypost._base.protocol.native.applications import Confirmation, RecordedProgram
from waypost._base.protocol.native.commands import (
    Attach,
    CloseLockSession,
    Command,
    Deregister,
    Detach,
    OpenLockSession,
    RecordRun,
    Refused,
)
from waypost._base.protocol.native.declarations import DeclaredJob, DeclaredWorker
from waypost._base.protocol.native.programs import (
    LOST_LOCK,
    MEMORY_ADVICE,
    holder_name,
    memory_failure,
    singleton_key,
)
from waypost._base.protocol.native.standing import FailedStart
from waypost._base.protocol.versioned import require_version
from waypost._base.protocol.versions import V3
from waypost._server.catalog.configuration.runs import ENDED_MAX
from waypost.errors import Rejected

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow, pytest.mark.grants("operate")]

HOUR_MS = 3_600_000
MACHINES = "m1", "m2", "m3"
KILLED = memory_failure("500M")
SINGLETONS = replace(
    DECLARATIONS,
    workers={"mail": DeclaredWorker(singleton=True)},
    jobs={"backup": DeclaredJob(singleton=True)},
)


@pytest.fixture
async def server() -> AsyncIterator[LocalServer]:
    async with running_server() as server:
        sessions = [Attach(machine, "elsewhere", HOUR_MS, HOUR_MS) for machine in MACHINES]
        await write(server, DECLARATIONS, *sessions)
        yield server


async def write(server: LocalServer, *commands: Command) -> None:
    done = await server.registry.write(list(commands))
    assert not any(isinstance(outcome, Refused) for outcome in done.outcomes), done


def start(name: str, machine: str, **fields: Any) -> RecordRun:
    return replace(RecordRun(name, machine, machine, CURRENT, session=machine), **fields)


def end(name: str, machine: str, failure: str = "", **fields: Any) -> RecordRun:
    return start(name, machine, session="", exit_code=int(bool(failure)), failure=failure, **fields)


def job(*machines: str, **fields: Any) -> RecordedProgram:
    """Return a job that is due in 30 s."""
    program = placed("backup", *machines, is_scheduled=True)
    timer = replace(program.machines[machines[0]], due_in_ms=30_000, gap_ms=HOUR_MS)
    return replace(program, machines=dict.fromkeys(machines, replace(timer, **fields)))


def problems(server: LocalServer) -> dict[str, str]:
    found = server.node.problems.current()
    return {problem.kind: problem.message for problem in found if problem.scope == "clients"}


async def labels(server: LocalServer) -> list[str]:
    found = await server.features.applications.listed()
    return [row.label for row in found.applications[0].placements]


async def notes(server: LocalServer) -> str:
    found = await server.features.applications.listed()
    return "".join(row.why for row in found.applications[0].placements)


# Missed runs


async def test_first_run_is_missed_until_a_run_starts(server: LocalServer) -> None:
    await store_record(server, shop(job("m1")))
    await advance(325)
    assert not problems(server)

    await advance(10)
    assert "recorded on m1" in problems(server)["JobMissed"]
    assert await labels(server) == ["missed"]
    [health] = (await server.features.applications.programs("backup")).programs
    assert (health.state, health.label) == ("overdue", "missed")
    metrics = repr(await server.features.applications.metrics(lambda _: True))
    assert "'missed'" in metrics
    assert "'overdue'" not in metrics

    await store_record(server, shop(job("m1", version="r13-aaaaaa"), deploy=2))
    await advance(2)
    assert problems(server).keys() == {"JobMissed"}

    await write(server, start("backup", "m1", version="r13-aaaaaa", due_in_ms=HOUR_MS))
    assert not problems(server)


async def test_each_of_many_machines_must_run_a_job(server: LocalServer) -> None:
    machines = [f"m{number:02}" for number in range(ENDED_MAX + 3)]
    await store_record(server, shop(job(*machines, due_in_ms=HOUR_MS)))
    await write(server, end("backup", machines[0], due_in_ms=30_000))
    await write(server, *(end("backup", each, due_in_ms=HOUR_MS) for each in machines[1:]))

    await advance(335)

    assert "recorded on m00. " in problems(server)["JobMissed"]
    assert (await labels(server)).count("missed") == 1


async def test_any_machine_may_run_a_singleton_job(server: LocalServer) -> None:
    await write(server, SINGLETONS, start("mail", "m1"), lock("m1"))
    await store_record(server, shop(job(*MACHINES)))
    await write(server, start("backup", "m2", due_in_ms=HOUR_MS), Detach("m2"))
    await advance(20)
    assert problems(server).keys() == {"JobFailed"}

    await write(server, end("backup", "m3", due_in_ms=60_000))
    await advance(355)
    assert not problems(server)
    assert await labels(server) == ["scheduled", "scheduled", "succeeded"]

    await advance(10)
    assert "on any of m1, m2" in problems(server)["JobMissed"]


async def test_failed_job_can_also_be_missed(server: LocalServer) -> None:
    await store_record(server, shop(job("m1")))
    await write(server, end("backup", "m1", "exited with code 1", due_in_ms=30_000))

    await advance(335)
    assert problems(server).keys() == {"JobFailed", "JobMissed"}


@pytest.mark.parametrize(
    "case", ["paused", "removed", "new schedule", "no next time", "deploy", "old version"]
)
async def test_no_run_is_expected(server: LocalServer, case: str) -> None:
    await store_record(server, shop(job("m1")))
    match case:
        case "paused":
            await store_record(server, shop(job("m1", replicas=0), deploy=2))
        case "removed":
            await store_record(server, shop(deploy=2))
        case "new schedule":
            changed = job("m1", version="r13-aaaaaa", due_in_ms=HOUR_MS)
            await store_record(server, shop(changed, deploy=2))
            await write(server, end("backup", "m1", due_in_ms=1_000))
        case "no next time":  # As under Waypost 1.2.0. A later deploy repeats the first duration.
            await write(server, start("backup", "m1", due_in_ms=30_000), end("backup", "m1"))
            await store_record(server, shop(job("m1"), deploy=2))
        case "deploy":
            await advance(40)
            await store_record(server, shop(job("m1"), deploy=2))
        case _:
            await advance(40)
            await write(server, end("backup", "m1", version=OLD))

    await advance(375)
    assert not problems(server)


async def test_regular_deploys_do_not_hide_a_dead_timer(server: LocalServer) -> None:
    await store_record(server, shop(job("m1", gap_ms=400_000)))
    await advance(40)
    for deploy in 2, 3, 4:  # The first one excuses the time.
        assert not problems(server)
        await store_record(server, shop(job("m1", gap_ms=400_000), deploy=deploy))
        await advance(200 if deploy < 4 else 330)

    assert problems(server).keys() == {"JobMissed"}


async def test_long_run_is_only_overdue(server: LocalServer) -> None:
    await store_record(server, shop(job("m1")))
    await write(server, start("backup", "m1", due_in_ms=30_000))
    await advance(340)
    assert problems(server).keys() == {"JobOverdue"}

    await write(server, Detach("m1"))
    await advance(20)
    assert problems(server).keys() == {"JobFailed"}


@pytest.mark.grants("admin")
async def test_job_has_time_to_wait_for_its_callees(server: LocalServer) -> None:
    await write(server, replace(DECLARATIONS, identities={"backup": Grants(calls=("api",))}))
    await store_record(server, shop(job("m1")))

    await advance(385)
    assert not problems(server)
    await advance(10)
    assert problems(server).keys() == {"JobMissed"}


# Singleton workers


def lock(run_id: str) -> OpenLockSession:
    name = holder_name("mail", run_id)
    key = f"/{singleton_key('mail')}"
    return OpenLockSession(f"/{run_id}", name, run_id, 0, "release", 0, key=key)


async def start_singleton(server: LocalServer) -> None:
    await write(server, SINGLETONS, *(start("mail", machine) for machine in MACHINES))
    await store_record(server, shop(placed("mail", *MACHINES)))


def test_singletons_need_cluster_version_4() -> None:
    require_version(DECLARATIONS, V3)
    with pytest.raises(Rejected, match="cluster upgrade"):
        require_version(SINGLETONS, V3)


@pytest.mark.parametrize(("holder", "cause"), [("", "free lock"), ("other", "another process")])
async def test_minute_of_standbys_is_a_problem(
    server: LocalServer, holder: str, cause: str
) -> None:
    await start_singleton(server)
    if holder:
        await write(server, lock(holder))
    await advance(58)
    assert not problems(server)
    await advance(5)
    assert cause in problems(server)["WorkerDown"]
    assert await labels(server) == ["unhealthy"] * 3
    assert cause in await notes(server)

    await write(server, CloseLockSession("/other", "released"), lock("m2"), lock("m1"))
    await advance(2)
    assert not problems(server)
    assert await labels(server) == ["standby", "running", "standby"]


async def test_role_is_unknown_while_the_replicas_node_is_away(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    await start_singleton(server)
    await write(server, Attach("m1", "dead", HOUR_MS, HOUR_MS), lock("m1"), lock("m2"))
    assert await labels(server) == ["running", "standby", "standby"]

    dead = MemberView("dead", 2, "", "away", votes=True, held=0, last_contact_ms=-1)
    monkeypatch.setattr(type(server.node.peers), "members", lambda _: [dead])

    assert await labels(server) == ["unknown", "standby", "standby"]
    [health] = (await server.features.applications.programs("mail")).programs
    assert (health.label, [run.role for run in health.runs]) == (
        "unknown",
        ["standby", "standby", "unknown"],
    )


async def test_standby_is_known_before_the_declaration_changes(server: LocalServer) -> None:
    await write(server, start("mail", "m1"), start("mail", "m2"), lock("m2"), lock("m1"))

    [health] = (await server.features.applications.programs("mail")).programs
    assert {run.host: run.is_standby for run in health.runs} == {"m1": True, "m2": False}


@pytest.mark.parametrize(
    ("failure", "expected"), [("exited with code 1", {"WorkerDown"}), (LOST_LOCK, set[str]())]
)
async def test_crashes_count_across_machines(
    server: LocalServer, failure: str, expected: set[str]
) -> None:
    await start_singleton(server)
    await write(server, lock("m1"), lock("m2"), lock("m3"))
    await advance(minutes=11)

    for machine in MACHINES:
        again = f"{machine}-again"
        await write(server, end("mail", machine, failure), start("mail", machine, id=again))
        await write(server, CloseLockSession(f"/{machine}", "released"), lock(again))
        await advance(2)

    assert problems(server).keys() == expected
    assert (await labels(server)).count("crashing") == 3 * len(expected)


async def test_deploy_may_stop_all_replicas_of_a_singleton(server: LocalServer) -> None:
    await start_singleton(server)
    await store_record(server, shop(placed("mail", *MACHINES), deploy=2, is_deploying=True))
    await write(server, *(end("mail", machine) for machine in MACHINES))

    await advance(90)
    assert not problems(server)


# Memory limits


@pytest.mark.parametrize(("name", "kind"), [("mail", "WorkerDegraded"), ("backup", "JobFailed")])
async def test_one_kill_names_the_limit(server: LocalServer, name: str, kind: str) -> None:
    await store_record(server, shop(placed(name, "m1")))
    await write(server, end(name, "m1", KILLED), start(name, "m1", id="next"))
    await advance(20)

    assert f"{KILLED}. {MEMORY_ADVICE}" in problems(server)[kind]
    assert KILLED in await notes(server)


async def test_one_kill_of_a_restarted_service_names_the_limit(server: LocalServer) -> None:
    await store_record(server, shop(placed("api", "m1")))
    replica = api_replica("m1")
    await write(server, replica)
    await write(server, Deregister("api", replica.instance.id, crash=KILLED))
    await write(server, replica)
    await advance(40)

    assert KILLED in problems(server)["ServiceDegraded"]
    assert MEMORY_ADVICE in await notes(server)


async def test_one_kill_before_the_registration_names_the_limit(server: LocalServer) -> None:
    await store_record(server, shop(placed("api", "m1", "m2")))
    await write(server, api_replica("m2"))
    own = Confirmation(source="shop", program="api", machine="m1", version=CURRENT, deploy=1)
    for observer in server.features.standings.on_failed_start:
        observer(own, FailedStart(f"m1-{CURRENT}-1", 137, KILLED))
    await advance(40)

    assert any(KILLED in message for message in problems(server).values())
    assert MEMORY_ADVICE in await notes(server)
