"""Tests for detecting that the application's event loop is blocked."""

import asyncio

import pytest

from tests.virtual.world import current_world
from waypost._base.os.loop_watchdog import MISSED_PINGS_MAX, PING_INTERVAL_S, LoopWatchdog

pytestmark = pytest.mark.virtual_time


async def test_blocked_loop_is_reported_until_it_runs_again() -> None:
    changes = asyncio.Queue[bool]()
    watched = current_world().spawn("application", "test", asyncio.Event.wait)
    watchdog = LoopWatchdog(watched, on_change=changes.put_nowait, on_closed=lambda: None)
    watched.pause()
    assert await changes.get() is True

    watched.resume()
    assert await changes.get() is False

    watched.pause()
    assert await changes.get() is True, "the pings must continue after a recovery"
    watchdog.stop()


async def test_running_loop_is_never_reported() -> None:
    changes: list[bool] = []
    loop = asyncio.get_running_loop()
    watchdog = LoopWatchdog(loop, on_change=changes.append, on_closed=lambda: None)

    await asyncio.sleep(3 * MISSED_PINGS_MAX * PING_INTERVAL_S)

    watchdog.stop()
    assert changes == []


async def test_closed_loop_is_reported_once() -> None:
    watched, reports = asyncio.BaseEventLoop(), list[None]()
    LoopWatchdog(watched, on_change=lambda _: None, on_closed=lambda: reports.append(None))

    watched.close()
    await asyncio.sleep(10 * PING_INTERVAL_S)

    assert len(reports) == 1
