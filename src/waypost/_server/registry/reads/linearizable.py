"""Batch linearizable reads, so that one log barrier confirms many reads.

A barrier is a request to the log, which completes once this node has applied all entries that were
committed before the request.

A batch of reads that share a barrier is called a round. Network messages are sent once per round,
not once per read.

Invariants: A read that arrives during a round joins the next round, because the current barrier was
requested before the read arrived. Each read completes or fails within ``BARRIER_TIMEOUT_S``.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final, Protocol

from waypost._server.runtime.timers import Timer, Timers
from waypost.errors import Unavailable, WaypostError

log = logging.getLogger("waypost.server")

BARRIER_TIMEOUT_S: Final = 5.0
"""The timeout for a linearizable read. It is long enough to span several elections."""
RETRY_S: Final = 0.02
"""The delay before retrying a failed read barrier. The delay avoids a busy loop during elections.
"""


class ReadWaiter(Protocol):
    """A pending read, with the same interface as a future."""

    def done(self) -> bool:
        """Return True if the read has completed or was canceled."""
        ...

    def set_result(self, result: None, /) -> None:
        """Complete the read, once this node has applied all previously committed entries."""
        ...

    def set_exception(self, error: WaypostError, /) -> None:
        """Fail the read with an error."""
        ...


_Waiter = tuple[float, ReadWaiter]
"""A pending read, as a tuple of its deadline in seconds and the object to notify."""


class LinearizableReads:
    """Groups linearizable reads into rounds, each of which is confirmed by one log barrier.

    Barriers count downward from -1, so their request ids never collide with those of writes.
    """

    def __init__(self, start_read: Callable[[int], None], timers: Timers) -> None:
        self._start_read = start_read
        self._timers = timers
        self._last_request_id = 0
        self._request_id = 0  # The id of the current round, or 0 if there is none.
        self._current: list[_Waiter] = []  # The reads in the current round.
        self._next: list[_Waiter] = []  # The reads that wait for the next round.
        self._starting: Timer | None = None
        """The timer that starts the next round, or None if no start is scheduled."""
        self._watchdog: Timer | None = None
        """The timer that fails the reads whose deadline has passed."""
        self._failure: WaypostError | None = None
        """The error from ``refuse_all``, with which every later read fails."""

    def barrier(self) -> "asyncio.Future[None]":
        """Wait until every entry committed before this call has been applied on this node."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.join(future)
        return future

    def join(self, reader: ReadWaiter) -> None:
        """Complete ``reader`` once all entries committed so far have been applied on this node."""
        if self._failure is not None:
            reader.set_exception(self._failure)
            return

        self._next.append((self._timers.time() + BARRIER_TIMEOUT_S, reader))
        if self._watchdog is None:
            self._watchdog = self._timers.call_later(BARRIER_TIMEOUT_S, self._expire)
        if not self._request_id and self._starting is None:
            # Defer the barrier, so that all reads from this event loop iteration can share it.
            self._starting = self._timers.call_later(0, self._start_due_round)

    def caught_up(self, request_id: int) -> None:
        """Complete the reads that waited for this barrier, and request the next barrier."""
        if request_id != self._request_id:
            return

        self._request_id = 0
        for _, reader in self._current:
            if not reader.done():
                reader.set_result(None)
        self._current = []
        self._start_round()

    def refused(self, request_id: int, error: WaypostError) -> None:
        """Retry a failed barrier if the error is temporary. Otherwise, fail the waiting reads."""
        if request_id != self._request_id:
            return

        self._request_id = 0
        failed = self._current
        self._current = []

        if isinstance(error, Unavailable):
            log.debug("Retrying a linearizable read: %s", error)
            self._next = failed + self._next
            self._starting = self._timers.call_later(RETRY_S, self._start_due_round)
        else:
            _fail(failed, error)
            self._start_round()

    def refuse_all(self, error: WaypostError) -> None:
        """Fail all pending and future reads."""
        self._failure = error
        self._request_id = 0
        _fail(self._current + self._next, error)
        self._current = []
        self._next = []

        for timer in (self._starting, self._watchdog):
            if timer is not None:
                timer.cancel()

    def _start_round(self) -> None:
        """Request a new barrier if reads are waiting and no barrier is in progress."""
        if self._request_id or self._starting is not None or not self._next:
            return

        self._current = self._next
        self._next = []
        self._last_request_id -= 1
        self._request_id = self._last_request_id
        self._start_read(self._request_id)

    def _start_due_round(self) -> None:
        self._starting = None
        self._start_round()

    def _expire(self) -> None:
        """Fail the reads that have timed out, and schedule the timer for the next deadline."""
        now = self._timers.time()
        late = Unavailable(
            f"No quorum responded within {BARRIER_TIMEOUT_S:g} s. Check that a majority of the "
            "members are running and can reach each other, then try again."
        )
        overdue = [(until, reader) for until, reader in self._current + self._next if until <= now]
        _fail(overdue, late)
        self._current = _unfinished(self._current)
        self._next = _unfinished(self._next)

        deadlines = [until for until, _ in self._current + self._next]
        if deadlines:
            self._watchdog = self._timers.call_later(min(deadlines) - now, self._expire)
        else:
            self._watchdog = None


def _unfinished(waiters: list[_Waiter]) -> list[_Waiter]:
    return [(until, reader) for until, reader in waiters if not reader.done()]


def _fail(waiters: list[_Waiter], error: WaypostError) -> None:
    for _, reader in waiters:
        if not reader.done():
            reader.set_exception(error)
