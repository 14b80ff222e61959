"""A worker that keeps crashing is a problem, however long each of its processes lives."""

import asyncio
import re
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import datetime

import pytest
from msgspec.structs import replace

from tests.support.nodes import LocalServer, running_server
from waypost._base.protocol.native.commands import Apply, RecordRun
from waypost._base.protocol.native.declarations import DeclaredWorker
from waypost._base.protocol.native.programs import KILLED_AT_STOP
from waypost._server.catalog.configuration.runs import CRASH_GAP_MS, ENDED_MAX
from waypost.model import Instance

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

GAP_S = CRASH_GAP_MS / 1000


class Worker:
    """Writes the records of the worker mail, whose runs share one lasting session."""

    def __init__(self, server: LocalServer) -> None:
        self._server = server
        (self._session,) = server.node.catalog.sessions

    async def start(self, host: str = "m1", version: str = "1") -> RecordRun:
        run = RecordRun("mail", secrets.token_hex(8), host, version, self._session.id)
        await self._server.registry.write([run])
        return run

    async def end(self, run: RecordRun, failure: str = "exited with code 3") -> None:
        await self._server.registry.write([replace(run, session="", exit_code=3, failure=failure)])

    async def crash(self, count: int, after_s: float = 14) -> None:
        for _ in range(count):
            run = await self.start()
            await asyncio.sleep(after_s)
            await self.end(run)

    async def problems(self) -> dict[str, str]:
        await asyncio.sleep(3)
        current = self._server.node.problems.current()
        return {problem.kind: problem.message for problem in current if problem.subject == "mail"}


@asynccontextmanager
async def declared_worker() -> AsyncIterator[Worker]:
    async with running_server() as server:
        await server.registry.write([Apply("git", workers={"mail": DeclaredWorker()})])
        await server.registry.register(Instance("web", "a", "127.1.0.9", 1), ttl_ms=3_600_000)
        yield Worker(server)


@pytest.mark.parametrize("life_s", [14, GAP_S - 10])
@pytest.mark.grants("operate")
async def test_third_crash_is_a_problem_until_the_worker_stays_up(life_s: float) -> None:
    async with declared_worker() as worker:
        await worker.crash(3, life_s)
        await worker.start()

        await asyncio.sleep(30)
        assert (await worker.problems()).keys() == {"WorkerDown"}

        await asyncio.sleep(GAP_S - 40)
        message = (await worker.problems())["WorkerDegraded"]
        crash, since, end = (
            datetime.strptime(f"{text} +0000", "%H:%M:%S %z")
            for text in re.findall(r"(\S+) UTC", message)
        )
        assert message == (
            "The worker mail has missing or failing replicas. A replica of version 1 on m1 has "
            f"crashed 3 times in a row. The last time, at {crash:%T} UTC, it exited with code 3. "
            f"It has been running since {since:%T} UTC. Without another crash, this problem ends "
            f"at {end:%T} UTC."
        )
        assert (since - crash).seconds <= 1
        assert (end - crash).seconds == GAP_S

        await asyncio.sleep(10)
        assert not await worker.problems()


@pytest.mark.parametrize(("count", "life_s"), [(2, 14), (3, GAP_S + 1)])
async def test_few_or_rare_crashes_are_no_problem(count: int, life_s: float) -> None:
    async with declared_worker() as worker:
        await worker.crash(count, life_s)
        await worker.start()

        assert not await worker.problems()


async def test_stops_are_no_crashes() -> None:
    async with declared_worker() as worker:
        for _ in range(3):
            await worker.end(await worker.start(), failure="")
        await worker.start()

        assert not await worker.problems()


@pytest.mark.grants("operate")
async def test_kills_after_the_drain_are_shown_briefly_and_are_no_crashes() -> None:
    async with declared_worker() as worker:
        for _ in range(3):
            await worker.end(await worker.start(), failure=KILLED_AT_STOP)
        await worker.start()

        await asyncio.sleep(30)
        assert f"on m1 {KILLED_AT_STOP}. Raise drain" in (await worker.problems())["WorkerDegraded"]

        await asyncio.sleep(10 * 60)
        assert not await worker.problems()


async def test_replicas_that_crash_together_count_once() -> None:
    async with declared_worker() as worker:
        for run in [await worker.start() for _ in range(3)]:
            await worker.end(run)
        await worker.start()

        assert not await worker.problems()


@pytest.mark.grants("operate")
async def test_loop_shows_on_more_machines_than_there_are_records() -> None:
    async with declared_worker() as worker:
        runs = [await worker.start(f"m{number}") for number in range(2 * ENDED_MAX)]
        for _ in range(3):
            for index, run in enumerate(runs):
                await worker.end(run)
                runs[index] = await worker.start(run.host)

        assert list(await worker.problems()) == ["WorkerDown"]


@pytest.mark.grants("operate")
async def test_steady_replica_does_not_hide_a_loop() -> None:
    async with declared_worker() as worker:
        await worker.start("m2", version="0")
        await asyncio.sleep(1)
        await worker.crash(3)

        problems = await worker.problems()
        assert list(problems) == ["WorkerDegraded"]
        assert problems["WorkerDegraded"].endswith("code 3. Read its log, and fix the cause.")


@pytest.mark.grants("operate")
async def test_new_version_ends_a_loop() -> None:
    async with declared_worker() as worker:
        await worker.crash(3)
        old = await worker.start()
        await worker.start(version="2")
        assert await worker.problems()

        await worker.end(old)
        assert not await worker.problems()
