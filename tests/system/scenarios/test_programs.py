"""Workers and jobs are problems when they are missing or have failed, and at no other time."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from tests.virtual.deployment import ClientCondition, Deployment, advance
from tests.virtual.programs import Program
from waypost._apps.run.runs import Recorder
from waypost._base.protocol.native.applications import ApplicationRecord, RecordedProgram
from waypost._base.protocol.native.commands import Apply
from waypost._base.protocol.native.configuration import ConfigurationRequest
from waypost._base.protocol.native.declarations import DeclaredJob, DeclaredWorker
from waypost._client.admin import read_application, request_configuration, write_application
from waypost._client.link.registry_silence import SILENCE_S
from waypost._server.catalog.configuration.runs import CRASH_GAP_MS

pytestmark = pytest.mark.virtual_time


class Recorded(Program):
    """The recording part of ``waypost run --file``. The name is that of the program."""

    def __init__(self, deployment: Deployment, name: str, machine: str) -> None:
        super().__init__(f"{name}-{machine}", machine)
        addresses = ",".join(node.address for node in deployment.nodes)
        first = deployment.nodes[0]
        server = deployment.operator_at(first).replace(first.address, addresses)
        self._arguments = name, "worker" if name == "mail" else "job"
        self._options = {"server": server, "namespace": None, "version": "r1-abcdef"}
        self.failure, self.ending_s = "", 0.0
        self.due_in_s: float | None = None
        deployment.programs.append(self)

    @asynccontextmanager
    async def _running(self) -> AsyncIterator[None]:
        recorder = Recorder(*self._arguments, self._options, lambda: self.due_in_s)
        loop = asyncio.get_running_loop()
        recorder.open()
        yield
        began_s = loop.time()
        await recorder.end(1 if self.failure else 0, self.failure)
        self.ending_s = loop.time() - began_s

    async def end(self, failure: str = "") -> None:
        self.failure = failure
        await self.process.terminate()


async def declare(deployment: Deployment, minimum: int = 1) -> None:
    wanted = Apply("git", workers={"mail": DeclaredWorker(min_instances=minimum)})
    wanted = wanted.with_entries({**wanted.entries(), ("jobs", "migrate"): DeclaredJob()})
    operator = deployment.operator_at(deployment.leader)
    await request_configuration(operator, ConfigurationRequest("apply", wanted))


async def started(deployment: Deployment, name: str, machine: str) -> Recorded:
    await (program := Recorded(deployment, name, machine)).start()
    await advance(2)
    return program


def problems(deployment: Deployment) -> set[str]:
    """Return the kinds of the programs' problems on any running node."""
    return {
        problem.kind
        for node in deployment.nodes
        if node.is_ready
        for problem in node.server.node.problems.current()
        if problem.kind.startswith(("Worker", "Job", "Service"))
    }


async def stays(deployment: Deployment, expected: set[str], seconds: int) -> None:
    for _ in range(seconds):
        assert problems(deployment) == expected
        await advance(1)


@pytest.mark.parametrize("fault", ["kill", "power", "power with the leader"])
async def test_lost_worker_and_job_are_problems_within_30_s(
    deployment: Deployment, fault: str
) -> None:
    await deployment.start_cluster()
    await declare(deployment)
    machine = deployment.leader.machine if "leader" in fault else "m1"
    lost = [await started(deployment, name, machine) for name in ("mail", "migrate")]
    await stays(deployment, set(), 20)

    with (deployment.killed if fault == "kill" else deployment.powered_off)(*lost):
        await advance(28)
        assert problems(deployment) == {"WorkerDown", "JobFailed"}
    await advance(20)
    assert problems(deployment) == {"JobFailed"}
    await lost[1].end()
    await advance(1)
    assert not problems(deployment)


@pytest.mark.parametrize("has_leader", [False, True])
async def test_lost_machine_is_not_alive_after_15_s(
    deployment: Deployment, has_leader: bool
) -> None:
    await deployment.start_cluster()
    await declare(deployment)
    operator = deployment.operator_at(deployment.followers[0])
    programs = {"mail": RecordedProgram(service="mail", kind="worker")}
    await write_application(operator, ApplicationRecord(source="git", programs=programs), 0, [])

    lost = await started(deployment, "mail", deployment.leader.machine if has_leader else "m1")
    await started(deployment, "mail", "m2")
    assert len((await read_application(operator, "git")).alive) == 2

    with deployment.powered_off(lost):
        await advance(15)
        assert (await read_application(operator, "git")).alive == {"m2": ("mail",)}


async def test_quick_retry_of_a_killed_job_ends_its_failure(deployment: Deployment) -> None:
    await deployment.start_cluster()
    await declare(deployment, minimum=0)

    with deployment.killed(await started(deployment, "migrate", "m1")):
        await (await started(deployment, "migrate", "m2")).end()

        await stays(deployment, set(), 60)


@pytest.mark.parametrize("unrecorded_s", [0, 30])
async def test_run_is_a_problem_from_the_next_due_time_to_its_end(
    deployment: Deployment, unrecorded_s: int
) -> None:
    await deployment.start_cluster()
    job = Recorded(deployment, "migrate", "m1")
    job.due_in_s = 60
    await job.start()
    await advance(unrecorded_s)
    await declare(deployment, minimum=0)

    await stays(deployment, set(), 58 - unrecorded_s)
    await advance(5)
    await stays(deployment, {"JobOverdue"}, 5)

    await job.end()
    await advance(1)
    assert not problems(deployment)


async def test_restarts_of_replicas_and_nodes_are_no_problem(deployment: Deployment) -> None:
    await deployment.start_cluster()
    replicas = [await started(deployment, "mail", f"m{n}") for n in range(3)]
    await started(deployment, "migrate", "m1")
    await declare(deployment, minimum=3)  # The programs run already.
    await stays(deployment, set(), 20)

    for replica in replicas:
        await replica.end()
        await stays(deployment, set(), 10)
        await replica.start()
        await stays(deployment, set(), 2)
    for nodes in [deployment.leader], deployment.nodes:
        with deployment.powered_off(*nodes):
            await stays(deployment, set(), 30)
        await stays(deployment, set(), 30)

    await replicas[0].end()
    await advance(17)
    assert problems(deployment) == {"WorkerDegraded"}


async def test_crash_loop_is_one_lasting_problem(deployment: Deployment) -> None:
    await deployment.start_cluster("a")
    await declare(deployment)
    worker = await started(deployment, "mail", "m1")
    for number in range(10):
        await worker.end("exited with code 1")
        await worker.start()
        await (advance(5) if number < 4 else stays(deployment, {"WorkerDown"}, 5))
    await stays(deployment, {"WorkerDown"}, 40)

    await advance(30)  # The replica has now run for over a minute.
    await stays(deployment, {"WorkerDegraded"}, 30)
    await advance(CRASH_GAP_MS / 1000 - 100)
    assert not problems(deployment)


@pytest.mark.parametrize("condition", ["distant", "starved"])
@pytest.mark.parametrize("has_frozen_node", [False, True])
async def test_short_job_is_recorded_however_slowly(
    deployment: Deployment, condition: ClientCondition, has_frozen_node: bool
) -> None:
    await deployment.start_cluster()
    await declare(deployment)
    deployment.slow_down_clients(condition)
    job = Recorded(deployment, "migrate", "client")

    with deployment.paused(*deployment.followers[:has_frozen_node]):
        for failure in ["exited with code 3", ""] * 3:  # The client begins at a random node.
            await job.start()
            await job.end(failure)
            await advance(2)
            found = deployment.leader.server.node.problems.current()
            assert ("JobFailed" in {problem.kind for problem in found}) == bool(failure)


@pytest.mark.parametrize("is_connected", [True, False])
async def test_silent_registry_hardly_delays_the_exit(
    deployment: Deployment, is_connected: bool
) -> None:
    await deployment.start_cluster()
    await declare(deployment)
    job = Recorded(deployment, "migrate", "m1")
    if is_connected:
        await job.start()
        await advance(2)
    with deployment.cut_off(job):
        if not is_connected:
            await job.start()
            await advance(2)
        await job.end()

    assert job.ending_s == pytest.approx(SILENCE_S if is_connected else 0, abs=0.05)


@pytest.mark.parametrize(("failure", "expected"), [("", set()), ("exited", {"JobFailed"})])
async def test_scheduled_run_records_its_end_after_a_restart_of_all_nodes(
    deployment: Deployment, failure: str, expected: set[str]
) -> None:
    await deployment.start_cluster("a")
    await declare(deployment, minimum=0)
    job = Recorded(deployment, "migrate", "m1")
    job.due_in_s = 3600
    await job.start()
    await advance(2)

    with deployment.killed(*deployment.nodes):
        ending = asyncio.create_task(job.end(failure))
        await advance(30)
    await ending

    await stays(deployment, expected, 40)
