"""Simulated monotonic clocks and process timers.

A clock drifts at a fixed rate. It may also jump forward, or stop and resume like the clock of a
suspended virtual machine. Clocks have different offsets to verify that Waypost never compares
timestamps from two machines.
"""

from collections import deque
from collections.abc import Callable

from waypost._consensus.core.contract import FOREVER, Ns

_MILLION = 1_000_000
FINEST: Ns = 1_000_000
"""The minimum timer delay. It matches real event loops and avoids spinning on a stopped clock."""


class MachineClock:
    """Converts between simulation time and one machine's local time.

    ``read`` never decreases. At simulation time ``when(local)``, the clock shows at least
    ``local``.
    """

    __slots__ = ("_rate", "_segment")

    def __init__(self, offset: Ns, drift_ppm: int) -> None:
        assert drift_ppm > -_MILLION, "A clock must not run backward."
        self._rate = _MILLION + drift_ppm
        # The simulation time, local time and rate at the last clock change.
        self._segment: tuple[Ns, Ns, int] = (0, offset, self._rate)

    def read(self, now: Ns) -> Ns:
        """Return the local time at simulation time ``now``."""
        at, local, rate = self._segment
        return local + (now - at) * rate // _MILLION

    def when(self, local: Ns) -> Ns:
        """Return the simulation time at which the clock reaches ``local``.

        The result is never earlier than the last clock change. It is ``FOREVER`` if the clock is
        stopped before ``local``.
        """
        at, shown, rate = self._segment
        ahead = local - shown
        if ahead <= 0:
            return at
        return FOREVER if rate == 0 or local >= FOREVER else at - (-ahead * _MILLION // rate)

    def jump(self, now: Ns, by: Ns) -> None:
        """Move the clock forward."""
        assert by >= 0, "A monotonic clock never goes back."
        self._segment = (now, self.read(now) + by, self._segment[2])

    def stop(self, now: Ns) -> None:
        """Stop the clock."""
        self._segment = (now, self.read(now), 0)

    def resume(self, now: Ns) -> None:
        """Resume the clock from where it stopped."""
        self._segment = (now, self.read(now), self._rate)


class VirtualTimers:
    """A ``Timers`` implementation that uses a simulated machine's clock."""

    def __init__(
        self, now: Callable[[], Ns], call_later: Callable[[Ns, Callable[[], None]], None]
    ) -> None:
        self._now = now
        self._call_later = call_later
        self._soon: deque[Callable[[], None]] = deque()

    def time(self) -> float:
        """Return the current time in seconds."""
        return self._now() / 1e9

    def call_soon(self, callback: Callable[[], None], /) -> None:
        """Call a function after the current input has been handled."""
        self._soon.append(callback)

    def call_later(self, delay_s: float, callback: Callable[[], None], /) -> Planned:
        """Call a function after a delay in seconds."""
        planned = Planned(callback)
        self._call_later(max(int(delay_s * 1e9), FINEST), planned.do)
        return planned

    def run(self) -> None:
        """Run the pending callbacks, including any that they schedule."""
        while self._soon:
            self._soon.popleft()()


class Planned:
    """A scheduled callback that can be canceled before it runs."""

    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback: Callable[[], None] | None = callback

    def cancel(self) -> None:
        """Cancel the call."""
        self._callback = None

    def do(self) -> None:
        """Run the callback unless it was canceled."""
        if self._callback is not None:
            self._callback()
