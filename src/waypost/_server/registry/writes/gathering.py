"""Decide when the write queue delays the writes of connecting clients.

Each client that connects makes a write to attach its session. When many clients connect at once,
the queue *gathers* these writes, so that they share log entries.
"""

from collections.abc import Callable
from typing import Final

from waypost._server.runtime.timers import Timer, Timers

GATHER_S: Final = 0.05
"""The longest time for which the writes that attach sessions are gathered into one batch.

Connecting clients arrive one TLS handshake apart, which is too far apart to share a disk sync. Each
would thus get its own log entry, which costs every node about as much as the handshake. In this
time, up to 25 clients arrive and share one entry.
"""


class Gathering:
    """Tracks whether the write queue is gathering. The states follow each other in this order:

    1. Normally, a write that attaches a session is flushed at once, like any other.
    2. If it arrives while the write of another client is pending, the queue is *crowded*.
    3. When a flush has emptied a crowded queue, the queue calls ``start`` and stops flushing.
    4. Gathering ends after ``GATHER_S``. The queue ends it earlier, by clearing ``is_active``, as
       soon as any other kind of write arrives.
    """

    def __init__(self, timers: Timers, on_end: Callable[[], None]) -> None:
        """``on_end`` is called ``GATHER_S`` after the latest ``start``."""
        self._timers = timers
        self._on_end = on_end
        self.is_crowded = False
        """Whether gathering begins after the next flush that empties the queue."""
        self.is_active = False
        """Whether flushes are postponed so that more sessions can join the open batch."""
        self._end_timer: Timer | None = None
        self._latest_session = ""

    def record_arrival(self, session: str, *, has_pending_writes: bool) -> None:
        """Mark the queue as crowded if another session arrives while writes are pending."""
        # Consecutive writes of a single session do not make the queue crowded.
        if session != self._latest_session and has_pending_writes:
            self.is_crowded = True
        self._latest_session = session

    def start(self) -> None:
        """Postpone flushes for up to ``GATHER_S``."""
        if self._end_timer is not None:
            self._end_timer.cancel()
        self.is_active = True
        self.is_crowded = False
        self._end_timer = self._timers.call_later(GATHER_S, self._end)

    def _end(self) -> None:
        self.is_active = False
        self._on_end()
