"""Tests for detecting that the application's event loop is blocked."""

import asyncio

import pytest

from waypost._client import loop_watchdog
from waypost._client.loop_watchdog import LoopWatchdog

PING_INTERVAL_S = 0.001


@pytest.fixture(autouse=True)
def _short_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loop_watchdog, "PING_INTERVAL_S", PING_INTERVAL_S)


async def _turned() -> None:
    await asyncio.sleep(0)


def test_a_loop_that_does_not_answer_stands_still_until_it_turns_again() -> None:
    program = asyncio.new_event_loop()

    async def watch() -> None:
        received: asyncio.Queue[bool] = asyncio.Queue()
        standstill = LoopWatchdog(
            program,
            on_change=received.put_nowait,
            on_closed=lambda: None,
        )
        assert await received.get() is True

        await asyncio.to_thread(program.run_until_complete, _turned())
        assert await received.get() is False
        assert await received.get() is True, "and it is asked on"
        standstill.stop()

    asyncio.run(watch())
    program.close()


async def test_a_loop_that_turns_is_never_said_to_stand_still() -> None:
    received: list[bool] = []
    standstill = LoopWatchdog(
        asyncio.get_running_loop(),
        on_change=received.append,
        on_closed=lambda: None,
    )
    for _ in range(200):
        await asyncio.sleep(PING_INTERVAL_S)
    standstill.stop()
    assert received == []


async def test_a_loop_that_was_closed_is_told_once() -> None:
    program = asyncio.new_event_loop()
    closed: asyncio.Queue[str] = asyncio.Queue()
    LoopWatchdog(
        program,
        on_change=lambda _: None,
        on_closed=lambda: closed.put_nowait("closed"),
    )
    program.close()
    assert await closed.get() == "closed"
    await asyncio.sleep(10 * PING_INTERVAL_S)
    assert closed.empty()
