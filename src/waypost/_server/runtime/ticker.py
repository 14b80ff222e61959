"""Run a node's periodic work, check its leases when they are due, and detect stalls."""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from waypost._server.runtime.scheduler import scheduler
from waypost._server.runtime.wakeups import EARLY_S, wakeups

log = logging.getLogger("waypost.server")

TICK_S: Final = 0.25  # The interval of the periodic work, too short for a person to notice.

# The longest gap between two ticks or lease checks that does not count as a stall. The node cannot
# receive renewals during a stall, so all leases are extended after the stall. A stall is counted
# and logged only if the gap exceeds this limit even without the normal sleep of `TICK_S`.
STALL_S: Final = 0.5

# A longer gap is a sign of overload. It must show before clients find the node late, after 0.45 s.
_PROMPT_S: Final = 1.5 * TICK_S
_OVERLOAD_MEMORY_S: Final = 2.0  # An overloaded node falls behind again within that time.


class Ticker:
    """Calls ``tick`` periodically, and ``check_leases`` on request. They must not raise.

    The timer is ``Wakeups``, which may run a callback up to ``EARLY_S`` early to save a wake-up.
    """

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
        self._awake_s = 0.0  # The time of the last tick or lease check.
        self._prompt_from_s = 0.0
        self.scheduler = scheduler()
        self.stalls = 0  # The number of counted stalls so far (see `STALL_S`).

    @property
    def is_prompt(self) -> bool:
        """Whether all recent ticks were on time."""
        return self._awake_s >= self._prompt_from_s

    def start(self) -> None:
        self._is_running = True
        self._awake_s = self._loop.time()
        self._wakeups.call_within(0, self._on_tick)

    def stop(self) -> None:
        self._is_running = False
        self._wakeups.cancel(self._on_tick)
        self._wakeups.cancel(self._on_lease_due)

    def check_leases_after(self, delay_s: float) -> None:
        """Request a lease check, which runs no earlier than after ``delay_s``.

        Only the earliest request is kept. The node therefore repeats its request for the next due
        lease after every check, and on every tick.
        """
        will_be_requested_again = delay_s >= 2 * TICK_S  # A tick comes well before that time.
        if not self._is_running or will_be_requested_again:
            return

        # A check that ran early would find nothing due, so move the deadline by ``EARLY_S``.
        deadline_s = self._loop.time() + delay_s + EARLY_S
        self._wakeups.call_by(deadline_s, self._on_lease_due)

    def _on_tick(self) -> None:
        self._wakeups.call_within(TICK_S, self._on_tick)
        self._notice_stall()
        self._tick()

    def _on_lease_due(self) -> None:
        self._notice_stall()
        self._check_leases()

    def _notice_stall(self) -> None:
        """Call ``on_stall`` if too much time has passed since the last tick or lease check."""
        # Use the event loop's clock, because tests may fake the node's clock.
        now_s = self._loop.time()
        gap_s = now_s - self._awake_s
        self._awake_s = now_s

        if gap_s > _PROMPT_S:
            self._prompt_from_s = now_s + _OVERLOAD_MEMORY_S
        if gap_s <= STALL_S:
            return

        blocked_s = gap_s - TICK_S
        if blocked_s <= STALL_S:
            # A short stall. Omit the normal sleep, because a busy node that reported whole gaps
            # would extend its leases as fast as time passes.
            self._on_stall(int(blocked_s * 1e9))
        else:
            # A long stall. It may have begun at any time during the sleep, so assume the worst.
            self._on_stall(int(gap_s * 1e9))
            self.stalls += 1
            log.warning(
                "The event loop stalled for %.1f s. All leases are extended by that time.", gap_s
            )
