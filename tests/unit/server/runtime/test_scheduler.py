"""Queued work shares one budget per iteration, and never delays work of another priority."""

import asyncio
from functools import partial

import pytest

from tests.support.steps import STALL_STEPS_MAX, count_steps
from tests.support.waiting import wait_until
from tests.unit.server.runtime.work import most_per_iteration, work
from waypost._server.registry.reads import shared
from waypost._server.registry.reads.shared import SharedResponses, Version
from waypost._server.runtime.chunking import cooperatively, pause
from waypost._server.runtime.scheduler import TIME_SLICE_S, Priority, Wakeup, scheduler
from waypost._server.tenants import FairQueue


@pytest.mark.slow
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


@pytest.mark.slow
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


async def test_tenant_with_many_callbacks_gets_one_turn() -> None:
    slices, done = scheduler(), list[str]()

    def step(account: str) -> None:
        work(TIME_SLICE_S)
        done.append(account)

    for account in [f"{number % 3}@evil" for number in range(9)] + ["web"]:
        slices.defer(partial(step, account), account=account)
    await wait_until(lambda: len(done) == 10, "all callbacks have run")

    assert done[:4] == ["0@evil", "web", "1@evil", "2@evil"]


def test_turn_lasts_until_the_time_is_up() -> None:
    """Thousands of short callbacks must not each wait for another tenant's whole slice."""
    queue = FairQueue[int]()
    for number, account in enumerate(["a@web", "hog", "b@web", "a@web", "hog"]):
        queue.push(account, number)

    assert list(queue.drain()) == [0, 3, 2, 1, 4]
    assert not queue


async def test_longest_stall_is_measured_in_cpu_time(monkeypatch: pytest.MonkeyPatch) -> None:
    slices, cpu_s = scheduler(), 100.0
    monkeypatch.setattr("waypost._server.runtime.scheduler.thread_time", lambda: cpu_s)
    slices.stall_meter.reset()
    for iteration_s in (0.25, 0.5, 0.125):
        cpu_s += iteration_s
        await Wakeup(slices).wake()

    assert slices.stall_meter.longest_s == 0.5


@pytest.mark.slow
async def test_slices_bound_the_steps_of_an_iteration() -> None:
    numbers = range(STALL_STEPS_MAX // 2)  # Each call and each return is a step.

    with count_steps() as at_once:
        for number in numbers:
            abs(number)
    with count_steps() as in_slices:
        async for number in cooperatively(numbers):
            abs(number)

    assert in_slices.longest < STALL_STEPS_MAX < at_once.longest


class CountingBuilder:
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


async def test_request_does_not_share_an_outdated_build() -> None:
    builder = CountingBuilder()
    early = asyncio.gather(*(builder.get() for _ in range(10)))
    await asyncio.sleep(0)
    builder.revision = 1
    late = asyncio.gather(*(builder.get() for _ in range(10)))
    builder.may_finish.set()

    assert await late == [1] * 10
    await early
    assert builder.builds == 2


async def test_waiting_request_takes_over_a_canceled_build() -> None:
    builder = CountingBuilder()
    first, second = (asyncio.create_task(builder.get()) for _ in range(2))
    await asyncio.sleep(0)
    first.cancel()
    builder.may_finish.set()

    assert await second == 0


async def test_shared_responses_are_bounded_in_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared, "BYTES_MAX", 10_000)
    builder = CountingBuilder()
    builder.may_finish.set()
    for number in range(100):
        await builder.get(str(number))

    assert 0 < sum(builder.responses.find(str(n), 0) is not None for n in range(100)) <= 10
