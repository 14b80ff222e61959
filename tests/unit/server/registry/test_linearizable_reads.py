"""Tests for batching linearizable reads into rounds, using a log that the test controls."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from tests.support.waiting import wait_until
from waypost._server.registry.freshness import BARRIER_TIMEOUT_S, LinearizableReads
from waypost.errors import ProtocolViolation, Unavailable

pytestmark = pytest.mark.virtual_time


@asynccontextmanager
async def scenario() -> AsyncIterator[tuple[LinearizableReads, list[int]]]:
    requests: list[int] = []
    yield LinearizableReads(requests.append, asyncio.get_running_loop()), requests


async def start_read(rounds: LinearizableReads) -> asyncio.Future[None]:
    """Start a read, and let its round begin unless another round is in progress."""
    task = rounds.barrier()
    for _ in range(3):
        await asyncio.sleep(0)
    return task


async def test_concurrent_reads_share_a_round() -> None:
    async with scenario() as (rounds, requests):
        reads = [rounds.barrier() for _ in range(9)]
        await wait_until(lambda: requests, "a round has begun")
        rounds.caught_up(-1)

        await asyncio.gather(*reads)

        assert requests == [-1]


async def test_read_started_during_a_round_waits_for_the_next_round() -> None:
    async with scenario() as (rounds, requests):
        first = await start_read(rounds)
        second, third = await start_read(rounds), await start_read(rounds)
        assert requests == [-1]

        rounds.caught_up(-1)
        await first

        assert requests == [-1, -2]
        assert not second.done()
        rounds.caught_up(-2)
        await asyncio.gather(second, third)
        assert requests == [-1, -2]


async def test_refused_round_is_retried_after_a_delay() -> None:
    async with scenario() as (rounds, requests):
        first = await start_read(rounds)
        rounds.refused(-1, Unavailable("no leader"))
        second = await start_read(rounds)
        assert requests == [-1], "the retry must be delayed"
        await wait_until(lambda: len(requests) >= 2, "the round is retried")

        rounds.caught_up(-1)
        assert not first.done(), "a response for the refused round must be ignored"
        rounds.caught_up(-2)
        await asyncio.gather(first, second)


async def test_non_retryable_error_is_raised_to_the_reader() -> None:
    async with scenario() as (rounds, requests):
        first = await start_read(rounds)
        second = await start_read(rounds)
        rounds.refused(-1, ProtocolViolation("a log of another kind"))
        with pytest.raises(ProtocolViolation):
            await first

        assert requests == [-1, -2]
        rounds.caught_up(-2)
        await second


async def test_canceled_read_does_not_affect_other_reads() -> None:
    async with scenario() as (rounds, _):
        first, second = await start_read(rounds), await start_read(rounds)
        third = await start_read(rounds)
        for abandoned in (first, second):
            abandoned.cancel()
        await asyncio.gather(first, second, return_exceptions=True)

        rounds.caught_up(-1)
        rounds.caught_up(-2)

        await third


async def test_each_read_times_out_at_its_own_deadline() -> None:
    async with scenario() as (rounds, requests):
        began_s = time.monotonic()
        first = await start_read(rounds)
        await asyncio.sleep(3)
        second = await start_read(rounds)

        with pytest.raises(Unavailable, match="No quorum"):
            await first
        assert time.monotonic() - began_s == pytest.approx(BARRIER_TIMEOUT_S)
        assert not second.done()
        with pytest.raises(Unavailable, match="No quorum"):
            await second
        assert time.monotonic() - began_s == pytest.approx(3 + BARRIER_TIMEOUT_S)
        assert requests == [-1]


async def test_reading_in_a_loop_yields_to_other_tasks() -> None:
    async with scenario() as (_, _):

        def confirm(request_id: int) -> None:
            single_node.caught_up(request_id)

        single_node = LinearizableReads(confirm, asyncio.get_running_loop())
        is_over = False

        def end() -> None:
            nonlocal is_over
            is_over = True

        asyncio.get_running_loop().call_soon(end)
        while not is_over:
            await single_node.barrier()


async def test_refuse_all_fails_pending_and_future_reads() -> None:
    async with scenario() as (rounds, requests):
        first, second = await start_read(rounds), await start_read(rounds)
        rounds.refuse_all(Unavailable("the node is stopping"))

        for task in (first, second, await start_read(rounds)):
            with pytest.raises(Unavailable, match="stopping"):
                await task
        assert requests == [-1]
