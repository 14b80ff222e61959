"""Run a node's periodic work, check its leases when they are due, and detect stalls."""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from waypost._server.runtime.scheduler import scheduler
from waypost._server.runtime.wakeups import EARLY_S, wakeups

log = logging.getLogger("waypost.server")

TICK_S: Final = 0.25
"""The interval of the periodic work, which is short enough for a person not to notice it."""
STALL_S: Final = 0.5
"""How long the event loop may be blocked before that counts as a stall.

The node cannot receive renewals during a stall, so all leases are extended after the stall.
"""


class Ticker:
    """Calls ``tick`` periodically, and ``check_leases`` on request. They must not raise."""

    def __init__(
        self,
        tick: Callable[[], object],
        check_leases: Callable[[], object],
        on_stall: Callable[[int], None],
    ) -> None:
        """Create a stopped timer. ``on_stall`` receives the length of a stall in nanoseconds."""
        self._tick = tick
        self._check_leases = check_leases
        self._on_stall = on_stall
        self._loop = asyncio.get_running_loop()
        self._wakeups = wakeups()
        self._is_running = False
        self._awake_s = 0.0
        """The time of the last tick or lease check."""
        self.scheduler = scheduler()
        self.stalls = 0

    def start(self) -> None:
        """Schedule the first tick."""
        self._is_running = True
        self._awake_s = self._loop.time()
        self._wakeups.call_within(0, self._on_tick)

    def stop(self) -> None:
        """Cancel the next tick and the next check."""
        self._is_running = False
        self._wakeups.cancel(self._on_tick)
        self._wakeups.cancel(self._on_lease_due)

    def check_leases_after(self, delay_s: float) -> None:
        """Request a lease check, which runs no earlier than after ``delay_s``.

        Only the earliest request is kept, so each check must request the next one. A delay of two
        ticks or more is ignored.
        """
        if self._is_running and delay_s < 2 * TICK_S:
            self._wakeups.call_by(self._loop.time() + delay_s + EARLY_S, self._on_lease_due)

    def _on_tick(self) -> None:
        self._wakeups.call_within(TICK_S, self._on_tick)
        self._notice_stall()
        self._tick()

    def _on_lease_due(self) -> None:
        self._notice_stall()
        self._check_leases()

    def _notice_stall(self) -> None:
        # Use the event loop's clock, because tests may fake the node's clock.
        now_s = self._loop.time()
        gap_s = now_s - self._awake_s
        self._awake_s = now_s

        # A normal gap is up to ``TICK_S`` of sleep, and the stall may have begun at any time in it.
        # For a long stall, assume the worst and report the whole gap. For a short one, subtract the
        # sleep. Otherwise, a busy node would extend its leases as fast as time passes.
        is_long = gap_s - TICK_S > STALL_S
        if gap_s > STALL_S:
            stall_s = gap_s if is_long else gap_s - TICK_S
            self._on_stall(int(stall_s * 1e9))
        if is_long:
            self.stalls += 1
            log.warning(
                "The event loop stalled for %.1f s. All leases are extended by that time.", gap_s
            )
