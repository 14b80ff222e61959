"""Decides when the instance pools of a view are refreshed.

A refresh fills the pools again from the whole view, so its cost grows with the size of the service.
A change therefore only schedules a refresh, and one refresh covers all changes until it runs.
"""

import asyncio
from collections.abc import Callable
from typing import Final

THROTTLE_FACTOR: Final = 10
"""The interval between slow refreshes is at least this many times the duration of the last one.

A large, constantly changing view therefore uses at most a tenth of the process's time. With 10,000
instances, updates are delayed by about 0.1 s.
"""
THROTTLE_MAX_S: Final = 1.0
"""The longest interval that throttling causes, which is well within the wait of a drain.

The limit is needed because a single refresh can be very slow, for example if it imports a library
or the process is paused.
"""
THROTTLE_FROM_S: Final = 0.001
"""Refreshes that take longer than this are throttled. Faster ones cost too little to matter."""
POSTPONE_S: Final = 1.0
"""How long a refresh waits if all pools have postponed the changes (``ServicePool.postpone``).

A new instance gets its first calls this much later, which is one step of its slow start.
"""


class RefreshScheduler:
    """Schedules at most one refresh at a time. It is in one of three states:

    - Idle: No refresh is scheduled.
    - Postponed, after ``schedule_postponed``: The refresh runs after ``POSTPONE_S``.
    - Urgent, after ``schedule_urgent``: The refresh runs in the next iteration of the event loop,
      or when the throttling ends. An urgent refresh replaces a postponed one.

    The scheduler is idle again once the refresh has run.
    """

    def __init__(self, refresh: Callable[[], None], on_done: Callable[[float], None]) -> None:
        """Create an idle scheduler. ``on_done`` receives the loop time at which a refresh ended."""
        self._refresh = refresh
        self._on_done = on_done
        self._handle: asyncio.Handle | None = None
        """The event loop's handle of the scheduled refresh, or None in the idle state."""
        self.is_postponed = False
        self.is_required = False
        """Whether the scheduled refresh must run before a pool is used. ``Freshness`` runs it."""
        self._throttled_until = 0.0
        """The event loop time before which no urgent refresh starts."""

    @property
    def is_urgent(self) -> bool:
        return self._handle is not None and not self.is_postponed

    def schedule_urgent(self) -> None:
        """Make sure that a refresh runs as soon as the throttling allows."""
        if self._handle is not None and self.is_postponed:
            self._handle.cancel()
            self._handle = None
            self.is_postponed = False
        if self._handle is not None:
            return

        loop = asyncio.get_running_loop()
        if loop.time() < self._throttled_until:
            self._handle = loop.call_at(self._throttled_until, self._run)
        else:
            self._handle = loop.call_soon(self._run)

    def schedule_postponed(self) -> None:
        """Make sure that a refresh runs within ``POSTPONE_S``. The state must not be urgent."""
        if self._handle is None:
            self._handle = asyncio.get_running_loop().call_later(POSTPONE_S, self._run)
        self.is_postponed = True

    def require_before_use(self) -> None:
        """Make the next use of a pool wait for the scheduled refresh, if there is one.

        Unlike ``flush``, this lets many writes in a row share one refresh.
        """
        self.is_required = self._handle is not None

    def flush(self) -> None:
        """Run the scheduled refresh now, if there is one, even during throttling."""
        if self._handle is not None:
            self._handle.cancel()
            self._run()

    def flush_unless_throttled(self) -> None:
        """Run the scheduled refresh now, if there is one and the throttling has ended."""
        if self._handle is not None and asyncio.get_running_loop().time() >= self._throttled_until:
            self.flush()

    def _run(self) -> None:
        self._handle = None
        loop = asyncio.get_running_loop()
        began_at = loop.time()

        try:
            self._refresh()
        finally:
            self.is_required = False
        self.is_postponed = False

        took_s = loop.time() - began_at
        interval_s = 0.0
        if took_s > THROTTLE_FROM_S:
            interval_s = min(THROTTLE_FACTOR * took_s, THROTTLE_MAX_S)
        self._throttled_until = began_at + interval_s
        self._on_done(began_at + took_s)
