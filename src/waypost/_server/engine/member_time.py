"""The time that a member of the log was last given, and the timer for its next deadline."""

import asyncio
from collections.abc import Callable
from typing import Final

from waypost._consensus.core.contract import FOREVER

LATE_NS: Final = 5_000_000
"""If an alarm is later than this, messages may have been waiting for longer than the alarm."""


class MemberTime:
    """The time that a member was last given; a new core starts at this time."""

    __slots__ = ("clock", "now")

    def __init__(self, clock: Callable[[], int]) -> None:
        self.clock = clock
        self.now = clock()

    def see(self) -> int:
        """Read the clock, and return the time to give to the member."""
        self.now = self.clock()
        return self.now


class Alarm:
    """Calls ``tick`` at the deadline that was set last, or earlier, unless it is stopped."""

    __slots__ = ("_at_ns", "_clock", "_is_stopped", "_loop", "_tick", "_timer")

    def __init__(self, clock: Callable[[], int], tick: Callable[[], None]) -> None:
        self._clock = clock
        self._tick = tick
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._at_ns = FOREVER
        self._is_stopped = False

    def set(self, deadline_ns: int) -> None:
        """Ring at this deadline at the latest; an earlier alarm that is already set stays."""
        if deadline_ns >= self._at_ns or self._is_stopped:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._at_ns = deadline_ns
        wait_s = max(0, deadline_ns - self._clock()) / 1e9
        self._timer = self._loop.call_later(wait_s, self._ring)

    def stop(self) -> None:
        self._is_stopped = True
        if self._timer is not None:
            self._timer.cancel()

    def _ring(self) -> None:
        late_ns = self._clock() - self._at_ns
        self._timer = None
        if late_ns > LATE_NS:
            # This node was stalled.  It must read the messages that arrived meanwhile before the
            # tick (D6 of the cores).  Otherwise it would start an election although the heartbeats
            # of its leader are waiting.  The event loop reads between two of its turns.
            self._loop.call_soon(self._loop.call_soon, self._now)
        else:
            self._now()

    def _now(self) -> None:
        self._at_ns = FOREVER
        if not self._is_stopped:
            self._tick()
