"""Linearizable reads share rounds: one question to the log answers every read that came before it.

Invariants: a read that comes while a round is under way joins the next one, because the log may
have answered the present round before the read came.  Each read is answered or refused within
``BARRIER_TIMEOUT_S``.  A read costs one future, and only the round costs messages.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final, Protocol

from waypost._server.registry.timers import Timer, Timers
from waypost.errors import Unavailable, WaypostError

log = logging.getLogger("waypost.server")

BARRIER_TIMEOUT_S: Final = 5.0
RETRY_S: Final = 0.02


class ReadWaiter(Protocol):
    """A read that waits for a round, such as a future."""

    def done(self) -> bool:
        """Whether it no longer waits."""
        ...

    def set_result(self, result: None, /) -> None:
        """Everything that was committed before the read came has been applied here."""
        ...

    def set_exception(self, error: WaypostError, /) -> None:
        """The read failed."""
        ...


_Waiter = tuple[float, ReadWaiter]
"""The deadline of a read in seconds, and the read."""


class LinearizableReads:
    """The read rounds of one node.  Their tokens are negative, and those of appends positive."""

    def __init__(self, start_read: Callable[[int], None], timers: Timers) -> None:
        self._start_read = start_read
        self._timers = timers
        self._last_request_id = 0
        self._request_id = 0  # of the present round; 0 if there is none
        self._present: list[_Waiter] = []  # reads in the present round
        self._next: list[_Waiter] = []  # reads for the next round
        self._starting: Timer | None = None
        """Starts the next round, unless one is under way."""
        self._watchdog: Timer | None = None
        self._failure: WaypostError | None = None

    def barrier(self) -> "asyncio.Future[None]":
        """Wait until everything that was committed before this call has been applied here."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.join(future)
        return future

    def join(self, reader: ReadWaiter) -> None:
        """Resolve ``reader`` once everything that is committed by now has been applied here."""
        if self._failure is not None:
            reader.set_exception(self._failure)
            return
        self._next.append((self._timers.time() + BARRIER_TIMEOUT_S, reader))
        if self._watchdog is None:
            self._watchdog = self._timers.call_later(BARRIER_TIMEOUT_S, self._expire)
        if not self._request_id and self._starting is None:
            # After this turn of the event loop, so that all reads of the turn share the round.
            self._starting = self._timers.call_later(0, self._start_due_round)

    def caught_up(self, request_id: int) -> None:
        """The round ``token`` is confirmed."""
        if request_id != self._request_id:
            return
        self._request_id = 0
        for _, reader in self._present:
            if not reader.done():
                reader.set_result(None)
        self._present = []
        self._start_round()

    def refused(self, request_id: int, error: WaypostError) -> None:
        """The round ``token`` failed: start another one if that may help, or fail its reads."""
        if request_id != self._request_id:
            return
        self._request_id = 0
        failed, self._present = self._present, []
        if isinstance(error, Unavailable):
            log.debug("a read is tried again: %s", error)
            self._next = failed + self._next
            self._starting = self._timers.call_later(RETRY_S, self._start_due_round)
        else:
            _fail(failed, error)
            self._start_round()

    def refuse_all(self, error: WaypostError) -> None:
        """Fail every read, now and later."""
        self._failure = error
        self._request_id = 0
        _fail(self._present + self._next, error)
        self._present, self._next = [], []
        for timer in (self._starting, self._watchdog):
            if timer is not None:
                timer.cancel()

    def _start_round(self) -> None:
        """Start the next round if reads wait for it and none is under way."""
        if self._request_id or self._starting is not None or not self._next:
            return
        self._present, self._next = self._next, []
        self._last_request_id -= 1
        self._request_id = self._last_request_id
        self._start_read(self._request_id)

    def _start_due_round(self) -> None:
        self._starting = None
        self._start_round()

    def _expire(self) -> None:
        """Refuse reads that have waited too long, and set the timer for the next one."""
        now = self._timers.time()
        late = Unavailable(
            f"no majority confirmed the read within {BARRIER_TIMEOUT_S:g} s: ask again, or "
            "without 'linearizable' for what this node knows"
        )
        _fail([waiter for waiter in self._present + self._next if waiter[0] <= now], late)
        self._present = [waiter for waiter in self._present if not waiter[1].done()]
        self._next = [waiter for waiter in self._next if not waiter[1].done()]
        left = [until for until, _ in self._present + self._next]
        self._watchdog = self._timers.call_later(min(left) - now, self._expire) if left else None


def _fail(waiters: list[_Waiter], error: WaypostError) -> None:
    for _, reader in waiters:
        if not reader.done():
            reader.set_exception(error)
