"""The clock and the deadline timer of a consensus member."""

import asyncio
from collections.abc import Callable
from typing import Final

from waypost._consensus.core.contract import FOREVER

# How late a timer must fire for the process to be considered stalled. The threshold is well above
# the normal timer jitter of about 1 ms.
LATE_NS: Final = 5_000_000

# The remaining time below which an alarm is moved to a later deadline. Such an alarm would
# otherwise wake a follower needlessly before the next heartbeat arrives.
_IMMINENT_NS: Final = 110_000_000

# uvloop counts whole milliseconds, so an alarm without this margin would often fire too early.
_ROUNDING_NS: Final = 1_000_000


class MemberTime:
    """A clock that remembers the last time that was passed to the consensus member.

    A newly created consensus core uses the remembered time as its start time.
    """

    __slots__ = ("clock", "now")

    def __init__(self, clock: Callable[[], int]) -> None:
        self.clock = clock
        self.now = clock()

    def see(self) -> int:
        """Read the clock, store the time in ``now`` and return it."""
        self.now = self.clock()
        return self.now


class Alarm:
    """A timer that calls ``tick`` no later than the most recently set deadline."""

    __slots__ = ("_at_ns", "_clock", "_is_stopped", "_loop", "_tick", "_timer")

    def __init__(self, clock: Callable[[], int], tick: Callable[[], None]) -> None:
        self._clock = clock
        self._tick = tick
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._at_ns = FOREVER
        self._is_stopped = False

    def set(self, deadline_ns: int) -> None:
        """Make sure that the alarm rings no later than ``deadline_ns``.

        Every heartbeat postpones a follower's deadline, and moving the timer each time would be
        wasteful. The timer therefore stays at its earlier deadline, where it would only cause a
        needless tick. To avoid even that tick, the timer is moved once it is about to ring.
        """
        if deadline_ns == self._at_ns or self._is_stopped:
            return

        now_ns = self._clock()
        is_imminent = 0 < self._at_ns - now_ns < _IMMINENT_NS
        if deadline_ns > self._at_ns and not is_imminent:
            return

        if self._timer is not None:
            self._timer.cancel()
        self._at_ns = deadline_ns
        wait_s = (deadline_ns - now_ns + _ROUNDING_NS) / 1e9 if deadline_ns > now_ns else 0
        self._timer = self._loop.call_later(wait_s, self._ring)

    def stop(self) -> None:
        self._is_stopped = True
        if self._timer is not None:
            self._timer.cancel()

    def _ring(self) -> None:
        late_ns = self._clock() - self._at_ns
        self._timer = None
        if late_ns > LATE_NS:
            # The process was stalled, so heartbeats from the leader may be waiting in the sockets.
            # Running the tick first could start an unnecessary election. Defer the tick by two
            # event loop iterations, so that the loop reads from its sockets first.
            self._loop.call_soon(self._loop.call_soon, self._run_tick)
        else:
            self._run_tick()

    def _run_tick(self) -> None:
        self._at_ns = FOREVER
        if not self._is_stopped:
            self._tick()
