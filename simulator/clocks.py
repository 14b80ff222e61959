"""Simulated clocks: the monotonic clock of a machine, and the timers of a process on it.

A clock runs too fast or too slow by a fixed rate.  It may jump forward, or stop and continue where
it stopped, like the clock of a suspended virtual machine.  Waypost never compares two clocks, so
offsets between them must not matter; the simulator has them to prove that.
"""

from collections import deque
from collections.abc import Callable

from waypost._consensus.core.contract import FOREVER, Ns

_MILLION = 1_000_000
FINEST: Ns = 1_000_000
"""No event loop has finer timers, and a clock may have stopped while a timer waits."""


class MachineClock:
    """Converts between the time of the world and that of one machine.

    ``read`` never decreases.  At the time ``when(local)``, the clock shows ``local`` or more.
    """

    __slots__ = ("_piece", "_rate")

    def __init__(self, offset: Ns, drift_ppm: int) -> None:
        assert drift_ppm > -_MILLION, "a clock cannot run backwards"
        self._rate = _MILLION + drift_ppm
        # The last change of the clock: the world's time, what the clock showed, and its rate since.
        self._piece: tuple[Ns, Ns, int] = (0, offset, self._rate)

    def read(self, now: Ns) -> Ns:
        """Return the local time at the world's time ``now``."""
        at, local, rate = self._piece
        return local + (now - at) * rate // _MILLION

    def when(self, local: Ns) -> Ns:
        """Return the first time of the world since the last fault at which ``local`` is shown."""
        at, shown, rate = self._piece
        ahead = local - shown
        if ahead <= 0:
            return at
        return FOREVER if rate == 0 or local >= FOREVER else at - (-ahead * _MILLION // rate)

    def jump(self, now: Ns, by: Ns) -> None:
        """Move the clock forward."""
        assert by >= 0, "a monotonic clock never goes back"
        self._piece = (now, self.read(now) + by, self._piece[2])

    def stop(self, now: Ns) -> None:
        """Stop the clock."""
        self._piece = (now, self.read(now), 0)

    def go(self, now: Ns) -> None:
        """Let the clock continue where it stopped."""
        self._piece = (now, self.read(now), self._rate)


class VirtualTimers:
    """The ``Timers`` of one process, on its machine's time."""

    def __init__(
        self, now: Callable[[], Ns], call_later: Callable[[Ns, Callable[[], None]], None]
    ) -> None:
        self._now = now
        self._call_later = call_later
        self._soon: deque[Callable[[], None]] = deque()

    def time(self) -> float:
        """The present time in seconds."""
        return self._now() / 1e9

    def call_soon(self, what: Callable[[], None], /) -> None:
        """Call a function after the present input has been handled."""
        self._soon.append(what)

    def call_later(self, delay_s: float, what: Callable[[], None], /) -> "Planned":
        """Call a function after a delay in seconds."""
        planned = Planned(what)
        self._call_later(max(int(delay_s * 1e9), FINEST), planned.do)
        return planned

    def run(self) -> None:
        """Make the calls that are due, and those that they lead to."""
        while self._soon:
            self._soon.popleft()()


class Planned:
    """A call that can be cancelled until it is made."""

    def __init__(self, what: Callable[[], None]) -> None:
        self._what: Callable[[], None] | None = what

    def cancel(self) -> None:
        """Cancel the call."""
        self._what = None

    def do(self) -> None:
        """Make the call, unless it was cancelled."""
        if self._what is not None:
            self._what()
