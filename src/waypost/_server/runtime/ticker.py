"""Run a node's periodic work and detect stalls of the event loop."""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from waypost._server.runtime.scheduler import scheduler

log = logging.getLogger("waypost.server")

TICK_S: Final = 0.05
"""The tick interval, which determines how precisely leases expire.

The interval is much shorter than the shortest lease, but long enough that an idle node uses little
CPU time.
"""
STALL_S: Final = 0.5
"""The delay after which a late tick counts as a stall of the event loop.

The node cannot receive renewals during a stall, so all leases are extended after the stall.
"""


class Ticker:
    """A periodic timer that reports when it fires late. Its callbacks must not raise."""

    def __init__(self, tick: Callable[[], object], on_stall: Callable[[int], None]) -> None:
        """Create a stopped timer. ``on_stall`` receives the length of a stall in nanoseconds."""
        self._tick = tick
        self._on_stall = on_stall
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._ticked_s = 0.0
        self.scheduler = scheduler()
        self.stalls = 0

    def start(self) -> None:
        """Schedule the first tick."""
        self._ticked_s = self._loop.time()
        self._timer = self._loop.call_later(TICK_S, self._on_timer)

    def stop(self) -> None:
        """Cancel the next tick."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _on_timer(self) -> None:
        # Detect stalls with the event loop's clock, because tests may fake the node's clock.
        now_s = self._loop.time()
        late_s = now_s - self._ticked_s - TICK_S
        if late_s > STALL_S:
            self.stalls += 1
            log.warning(
                "The event loop stalled for %.1f s. All leases are extended by that time.", late_s
            )
            self._on_stall(int(late_s * 1e9))
        self._ticked_s = now_s
        self.scheduler.has_time()  # This makes the scheduler measure the recent iterations.
        self._tick()
        if self._timer is not None:
            self._timer = self._loop.call_later(TICK_S, self._on_timer)
