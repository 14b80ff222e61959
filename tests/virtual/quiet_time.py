"""Let days pass at a cost that a test can afford, by slowing the heartbeats while nothing happens.

Three idle nodes need about 15 ms of CPU time per virtual second, or hours for a week. In
``wait_quietly``, the monotonic clock therefore runs ``PACE`` times slower than the calendar, and so
do all heartbeats, pings, renewals and their timeouts. These keep following the calendar: the wall
clocks, cluster time, the notifier's rounds, the backups, and the search for missed runs.

Run every operation and every fault at the normal pace.
"""

import asyncio
import time
from types import SimpleNamespace
from typing import Final

import pytest

from tests.virtual.world import current_world
from waypost._server.cluster import scheduled_backups
from waypost._server.features.diagnostics import monitor
from waypost._server.features.notifier import rounds
from waypost._server.registry.writes.cluster_time import ClusterClock

PACE: Final = 40
"""A node then ticks every 10 s. From 15 s, it would excuse every missed run as unwatched."""
_STEP_S: Final = 0.5
"""How soon a sleep notices a change of the pace."""


def follow_calendar(patch: pytest.MonkeyPatch) -> None:
    """Make the parts that this module lists follow the calendar. Call it before a node starts."""
    world = current_world()
    stamp, follow = ClusterClock.stamp, ClusterClock.follow
    patch.setattr(ClusterClock, "stamp", lambda self, old, _: stamp(self, old, world.calendar_ns))
    patch.setattr(ClusterClock, "follow", lambda self, ms, _: follow(self, ms, world.calendar_ns))
    patch.setattr(monitor, "_SURVEY_NS", monitor._SURVEY_NS // PACE)

    calendar_asyncio = SimpleNamespace(vars(asyncio) | {"sleep": _sleep})
    patch.setattr(rounds, "asyncio", calendar_asyncio)
    patch.setattr(scheduled_backups, "asyncio", calendar_asyncio)
    patch.setattr(scheduled_backups, "time", SimpleNamespace(time=time.time, monotonic=time.time))


async def wait_quietly(until_s: float) -> None:
    """Wait until a Unix time, with slow heartbeats."""
    world = current_world()
    world.set_pace(PACE)
    await asyncio.sleep((until_s - time.time()) / PACE)
    world.set_pace(1)


async def _sleep(delay_s: float) -> None:
    world = current_world()
    until_s = time.time() + delay_s
    while (left_s := until_s - time.time()) > 0.001:
        await asyncio.sleep(min(left_s / world.pace, _STEP_S))
