"""Track how far a node's catalog may lag behind the cluster, and confirm linearizable reads.

Reads share a barrier in rounds, so network messages are sent once per round, not once per read.

Invariants: A read that arrives during a round joins the next round, because the current barrier was
requested before the read arrived. Each read completes or fails within ``BARRIER_TIMEOUT_S``.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from typing import Final, Protocol

from waypost._consensus.core.contract import FOREVER
from waypost._server.registry.engine import Engine
from waypost._server.runtime.timers import Timer, Timers
from waypost.errors import CutOff, ReadOnly, Unavailable, WaypostError

log = logging.getLogger("waypost.server")

# The timeout for a linearizable read. It is long enough to span several elections.
BARRIER_TIMEOUT_S: Final = 5.0

# The delay before retrying a failed read barrier. The delay avoids a busy loop during elections.
RETRY_S: Final = 0.02

# The data age of a node that has never caught up with the cluster. It is the largest integer that
# JSON parsers can represent exactly.
AGE_UNKNOWN_MS: Final = 2**53 - 1

# The time without a quorum after which a node is considered cut off from the cluster. The value is
# longer than a normal election takes.
CUT_OFF_MS: Final = 2_000

# How long to wait for a quorum before raising `CutOff`. If the process was merely paused, this lets
# the node read the queued peer messages and regain its quorum.
MAJORITY_WAIT_S: Final = 0.5


class Freshness:
    def __init__(self, name: str, clock: Callable[[], int]) -> None:
        self._name = name
        self._clock = clock
        self._engine: Engine | None = None
        self._fresh_ns = 0
        self.reads = LinearizableReads(self._start_read, asyncio.get_running_loop())

    def start(self, engine: Engine) -> None:
        self._engine = engine

    def tick(self, now_ns: int) -> None:
        """Update the last up-to-date timestamp if this node has no peers.

        A node without peers is always up to date. The timestamp is still needed, to compute the age
        of the node's data after other nodes join.
        """
        if self._engine is not None and self._engine.fresh_ns == FOREVER:
            self._fresh_ns = now_ns

    def age_ms(self) -> int:
        """Return an upper bound on how far the node lags behind the committed log."""
        fresh_ns = FOREVER if self._engine is None else self._engine.fresh_ns
        if fresh_ns == FOREVER:
            return 0

        # The engine may report an earlier time after an epoch change. The catalog is never rolled
        # back, so the most recent time seen so far remains valid.
        self._fresh_ns = max(self._fresh_ns, fresh_ns)
        if self._fresh_ns == 0:
            return AGE_UNKNOWN_MS
        return max(0, self._clock() - self._fresh_ns) // 1_000_000

    def is_cut_off(self) -> bool:
        engine = self._engine
        return engine is not None and self.age_ms() > CUT_OFF_MS and not engine.has_external_quorum

    def barrier(self) -> asyncio.Future[None]:
        """Wait until every entry committed before this call has been applied on this node."""
        requested_ns = self._clock()

        def note_freshness(done: asyncio.Future[None]) -> None:
            if not done.cancelled() and done.exception() is None:
                self._fresh_ns = max(self._fresh_ns, requested_ns)

        barrier = self.reads.barrier()
        barrier.add_done_callback(note_freshness)
        return barrier

    async def require_majority(self) -> None:
        """Raise ``CutOff`` if the node has lost contact with a quorum."""
        if not self.is_cut_off():
            return

        with contextlib.suppress(TimeoutError, Unavailable):
            async with asyncio.timeout(MAJORITY_WAIT_S):
                await self.barrier()
                return

        raise CutOff(
            f"{self.describe_silence()} It cannot confirm this request, so try another node. "
            "Leases do not expire while the cluster has no quorum."
        )

    def describe_silence(self) -> str:
        """Return a sentence that states how long the node has been without a quorum."""
        age_ms = self.age_ms()
        if age_ms == AGE_UNKNOWN_MS:
            return f"Node {self._name} has had no quorum since it started."
        return f"Node {self._name} lost quorum {age_ms / 1000:.0f} s ago."

    def _start_read(self, token: int) -> None:
        if self._engine is None:
            raise ReadOnly("The node is starting. Try again in a moment.")
        self._engine.barrier(token)


class ReadWaiter(Protocol):
    """A pending read, with the same interface as a future."""

    def done(self) -> bool: ...

    def set_result(self, result: None, /) -> None:
        """Complete the read, once this node has applied all previously committed entries."""
        ...

    def set_exception(self, error: WaypostError, /) -> None: ...


# A pending read, as a tuple of its deadline in seconds and the object to notify.
_Waiter = tuple[float, ReadWaiter]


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

        # The timer that starts the next round, or None if no start is scheduled.
        self._starting: Timer | None = None

        # The timer that fails the reads whose deadline has passed.
        self._watchdog: Timer | None = None

        # The error from `refuse_all`, with which every later read fails.
        self._failure: WaypostError | None = None

    def barrier(self) -> asyncio.Future[None]:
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
