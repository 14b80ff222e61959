"""Queued work shares one budget per iteration, and never holds up work of another priority."""

import asyncio
from functools import partial
from time import thread_time

import pytest

from waypost._server.registry.reads import shared
from waypost._server.registry.reads.shared import SharedResponses, Version
from waypost._server.runtime.chunking import cooperatively, pause
from waypost._server.runtime.scheduler import TIME_SLICE_S, Priority, Wakeup, scheduler


def work(seconds: float) -> None:
    until_s = thread_time() + seconds
    while thread_time() < until_s:
        pass


async def most_per_iteration(tasks: "asyncio.Future[list[None]]", done: list[int]) -> int:
    most = 0
    while not tasks.done():
        before = len(done)
        await asyncio.sleep(0)
        most = max(most, len(done) - before)
    return most


async def test_long_tasks_share_one_budget() -> None:
    done: list[int] = []

    async def task() -> None:
        await pause()
        async for step in cooperatively(range(3)):
            work(TIME_SLICE_S / 4)
            done.append(step)

    assert await most_per_iteration(asyncio.gather(*(task() for _ in range(50))), done) <= 12
    assert len(done) == 150


async def test_short_callbacks_run_a_few_hundred_at_a_time() -> None:
    done: list[int] = []

    async def all_done() -> None:
        while len(done) < 2_000:
            await asyncio.sleep(0)

    for number in range(2_000):
        scheduler().defer(partial(done.append, number))

    assert await most_per_iteration(asyncio.gather(all_done()), done) <= 256


@pytest.mark.parametrize("is_canceled", [False, True])
async def test_waiters_resume_a_few_at_a_time(is_canceled: bool) -> None:
    wakeups, done = [Wakeup(scheduler()) for _ in range(100)], list[int]()

    async def wait(wakeup: Wakeup) -> None:
        try:
            await wakeup
        except asyncio.CancelledError:
            assert is_canceled
        work(TIME_SLICE_S / 4)
        done.append(0)

    tasks = [asyncio.create_task(wait(wakeup)) for wakeup in wakeups]
    await asyncio.sleep(0)
    for task, wakeup in zip(tasks, wakeups, strict=True):
        _ = task.cancel() if is_canceled else wakeup.wake()

    assert await most_per_iteration(asyncio.gather(*tasks), done) <= 5
    assert len(done) == 100


async def test_urgent_work_does_not_wait_for_other_queues() -> None:
    slices, done = scheduler(), list[int]()

    def step() -> None:
        work(TIME_SLICE_S)
        done.append(0)

    for priority in (Priority.INPUT, Priority.BULK) * 20:
        slices.defer(step, priority)

    await Wakeup(slices, Priority.URGENT).wake()

    assert done == []


async def test_longest_stall_is_measured_in_cpu_time() -> None:
    slices = scheduler()
    slices.reset_stalls()
    work(0.02)
    await asyncio.sleep(0.2)
    await Wakeup(slices).wake()

    assert 0.02 <= slices.longest_stall_s < 0.2


class Subject:
    def __init__(self) -> None:
        self.responses = SharedResponses()
        self.revision = self.builds = 0
        self.may_finish = asyncio.Event()

    async def get(self, key: str = "key") -> int:
        return await self.responses.get(key, lambda: Version(self.revision), self._build, "lane")

    async def _build(self) -> tuple[int, int]:
        self.builds += 1
        revision = self.revision
        await self.may_finish.wait()
        return revision, 1_000


async def test_request_does_not_share_a_build_that_began_before_a_change() -> None:
    subject = Subject()
    early = asyncio.gather(*(subject.get() for _ in range(10)))
    await asyncio.sleep(0)
    subject.revision = 1
    late = asyncio.gather(*(subject.get() for _ in range(10)))
    subject.may_finish.set()

    assert await late == [1] * 10
    await early
    assert subject.builds == 2


async def test_waiting_request_takes_over_a_canceled_build() -> None:
    subject = Subject()
    first, second = (asyncio.create_task(subject.get()) for _ in range(2))
    await asyncio.sleep(0)
    first.cancel()
    subject.may_finish.set()

    assert await second == 0


async def test_shared_responses_are_bounded_in_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared, "BYTES_MAX", 10_000)
    subject = Subject()
    subject.may_finish.set()
    for number in range(100):
        await subject.get(str(number))

    assert 0 < sum(subject.responses.find(str(n), 0) is not None for n in range(100)) <= 10
