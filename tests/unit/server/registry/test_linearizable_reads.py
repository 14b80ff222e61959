"""Tests for batching linearizable reads into rounds, using a log that the test controls."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from waypost._server.registry.reads import linearizable as reads_module
from waypost._server.registry.reads.linearizable import LinearizableReads
from waypost.errors import ProtocolViolation, Unavailable


@asynccontextmanager
async def scenario() -> AsyncIterator[tuple[LinearizableReads, list[int]]]:
    requests: list[int] = []
    async with asyncio.timeout(30):
        yield LinearizableReads(requests.append, asyncio.get_running_loop()), requests


async def begun(rounds: LinearizableReads) -> "asyncio.Future[None]":
    """A read whose round has begun, unless another one is under way."""
    task = rounds.barrier()
    for _ in range(3):
        await asyncio.sleep(0)
    return task


async def test_reads_of_one_turn_of_the_event_loop_share_a_round() -> None:
    async with scenario() as (rounds, request):
        reads = [rounds.barrier() for _ in range(9)]
        while not request:
            await asyncio.sleep(0)
        rounds.caught_up(-1)

        await asyncio.gather(*reads)

        assert request == [-1]


async def test_read_started_during_a_round_waits_for_the_next_round() -> None:
    async with scenario() as (rounds, request):
        first = await begun(rounds)
        second, third = await begun(rounds), await begun(rounds)
        assert request == [-1]

        rounds.caught_up(-1)
        await first

        assert request == [-1, -2]
        assert not second.done()
        rounds.caught_up(-2)
        await asyncio.gather(second, third)
        assert request == [-1, -2]


async def test_a_round_that_nobody_could_confirm_is_asked_again() -> None:
    async with scenario() as (rounds, request):
        first = await begun(rounds)
        rounds.refused(-1, Unavailable("nobody leads"))
        second = await begun(rounds)
        assert request == [-1], "it is not asked again at once"
        while len(request) < 2:
            await asyncio.sleep(0.001)

        rounds.caught_up(-1)
        assert not first.done(), "that round was over"
        rounds.caught_up(-2)
        await asyncio.gather(first, second)


async def test_non_retryable_error_is_raised_to_the_reader() -> None:
    async with scenario() as (rounds, request):
        first = await begun(rounds)
        second = await begun(rounds)
        rounds.refused(-1, ProtocolViolation("a log of another kind"))
        with pytest.raises(ProtocolViolation):
            await first

        assert request == [-1, -2]
        rounds.caught_up(-2)
        await second


async def test_a_reader_who_went_away_takes_nobody_along() -> None:
    async with scenario() as (rounds, _):
        first, second = await begun(rounds), await begun(rounds)
        third = await begun(rounds)
        for gone in (first, second):
            gone.cancel()
        await asyncio.gather(first, second, return_exceptions=True)

        rounds.caught_up(-1)
        rounds.caught_up(-2)

        await third


async def test_a_read_waits_its_time_and_no_longer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reads_module, "BARRIER_TIMEOUT_S", 0.05)

    async with scenario() as (rounds, request):
        loop = asyncio.get_running_loop()
        first_at = loop.time()
        first = await begun(rounds)
        await asyncio.sleep(0.03)
        second_at = loop.time()
        second = await begun(rounds)

        with pytest.raises(Unavailable, match="No quorum"):
            await first
        assert loop.time() - first_at >= 0.05
        assert not second.done()
        with pytest.raises(Unavailable, match="No quorum"):
            await second
        assert loop.time() - second_at >= 0.05
        assert request == [-1]


async def test_reading_in_a_loop_yields_to_other_tasks() -> None:
    async with scenario() as (_, _):

        def confirm(request_id: int) -> None:
            alone.caught_up(request_id)

        alone = LinearizableReads(confirm, asyncio.get_running_loop())
        is_over = False

        def end() -> None:
            nonlocal is_over
            is_over = True

        asyncio.get_running_loop().call_soon(end)
        while not is_over:
            await alone.barrier()


async def test_at_the_end_all_are_told_and_nobody_is_taken_on() -> None:
    async with scenario() as (rounds, request):
        first, second = await begun(rounds), await begun(rounds)
        rounds.refuse_all(Unavailable("the node is stopping"))

        for task in (first, second, await begun(rounds)):
            with pytest.raises(Unavailable, match="stopping"):
                await task
        assert request == [-1]
