"""Periodic work shares its wake-ups, and leases are still checked when they are due."""

import asyncio

import pytest

from waypost._server.runtime.ticker import TICK_S, Ticker
from waypost._server.runtime.wakeups import EARLY_S, wakeups

pytestmark = pytest.mark.virtual_time


async def times_of(*delays_s: float, heartbeat_s: float = 0) -> list[float]:
    """Return the times at which sleeps with these delays end."""
    loop = asyncio.get_running_loop()
    began_s = loop.time()

    async def sleep(delay_s: float) -> float:
        await wakeups().sleep(delay_s)
        return loop.time() - began_s

    for number in range(1, 20) if heartbeat_s else ():
        loop.call_later(number * heartbeat_s, wakeups().share, loop)
    return await asyncio.gather(*map(sleep, delays_s))


async def test_work_that_is_due_soon_shares_a_timer() -> None:
    assert await times_of(0.5, 0.54, 0.6) == pytest.approx([0.5, 0.5, 0.6], abs=0.005)


async def test_work_runs_with_the_last_heartbeat_before_its_deadline() -> None:
    assert await times_of(0.23, 0.52, heartbeat_s=0.05) == pytest.approx([0.2, 0.5], abs=0.005)


async def test_lease_is_checked_between_ticks_and_never_early() -> None:
    loop, checks = asyncio.get_running_loop(), list[float]()
    ticker = Ticker(lambda: None, lambda: checks.append(loop.time()), lambda _: None)
    ticker.start()
    began_s = loop.time()

    ticker.check_leases_after(0.1)
    loop.call_later(0.09, wakeups().share, loop)
    await asyncio.sleep(2 * TICK_S)
    ticker.stop()

    (checked_s,) = checks
    assert 0.1 <= checked_s - began_s <= 0.105 + EARLY_S
