"""An event loop whose clock advances only while the loop has nothing to do.

Computation, garbage collection and a busy machine take no time on this clock, so timers fire in the
same order in every run. Without open sockets, the loop skips to its next timer. With sockets, it
really waits, because the kernel may still be delivering data.

The loop does not wait for other threads, and ``time.monotonic`` does not follow its clock.
"""

import asyncio
import selectors

import pytest

_START_S = 1_000.0
"""The clock does not start at 0, which the package uses for "never"."""


class _Selector(selectors.DefaultSelector):
    now_s = _START_S

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        has_sockets = len(self.get_map()) > 1  # The loop always registers its own wake-up socket.
        events = super().select(timeout if has_sockets or timeout is None else 0)
        if timeout and not events:
            self.now_s += timeout
        return events


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """The event loop of the tests that are marked ``on_virtual_time``."""

    def __init__(self) -> None:
        self._clock = _Selector()
        super().__init__(self._clock)

    def time(self) -> float:
        return self._clock.now_s


def stall(seconds: float) -> None:
    """Advance the clock as if the current callback had blocked the loop."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualTimeLoop)
    loop._clock.now_s += seconds


def now_s() -> float:
    """Return the time of the running loop."""
    return asyncio.get_running_loop().time()


def now_ns() -> int:
    """Return the time of the running loop, for use as the clock of a node."""
    return round(now_s() * 1e9)


on_virtual_time = pytest.mark.parametrize("loop_factory", [VirtualTimeLoop], ids=["virtual time"])
