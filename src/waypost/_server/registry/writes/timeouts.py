"""Time out the pending writes, and extend the timeouts while the log is waiting for slow disks.

All writes share one timer, because creating a timer costs more than processing a small write.

A write waits for the previous batch and then for its own sync, so a timeout that suits healthy
disks would fail every write on slow ones. Longer timeouts for everyone would instead delay the
errors that make clients fail over. The timeouts are therefore extended only while the log makes no
progress because it is waiting for a disk.
"""

import asyncio
from collections.abc import Sequence
from typing import Final

from waypost._base.protocol.native.commands import Outcome
from waypost._base.protocol.native.provider_wire import Outcomes
from waypost.errors import TimedOut, WaypostError

# The overall timeout for a write. The value allows time to wait for a leader and to forward the
# write to that leader once.
WRITE_TIMEOUT_S: Final = 5.0

# A future, and the number of consecutive commands of a write whose outcomes it receives.
Waiter = tuple["asyncio.Future[Outcomes]", int]

# The factor by which the write timeouts can grow. A forwarded write waits for up to four syncs in a
# row. Its timeout then suffices for syncs of 2 s.
SLOWDOWN: Final = 5

# How long the log may make no progress before its disks count as hung rather than slow. From then
# on, writes fail after their normal timeouts.
HUNG_NS: Final = 10_000_000_000


class AwaitedWrites:
    """Resolves the futures of each pending write when the write completes, fails or times out."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        # The deadline and the waiters of each write by request id, oldest first.
        self._waiting: dict[int, tuple[float, Sequence[Waiter]]] = {}
        self._last_request_id = 0
        self._timer: asyncio.TimerHandle | None = None
        self._extended_s = 0.0  # The total time by which `extend` has postponed the timeouts.

    def _now_s(self) -> float:
        """Return the time on the clock of the deadlines, which ``extend`` sets back."""
        return self._loop.time() - self._extended_s

    def extend(self, by_s: float) -> None:
        self._extended_s += by_s

    def expect(self, waiters: Sequence[Waiter]) -> int:
        """Start the timeout of a write, and return its request id."""
        self._last_request_id += 1
        self._waiting[self._last_request_id] = self._now_s() + WRITE_TIMEOUT_S, waiters
        if self._timer is None:
            self._timer = self._loop.call_later(WRITE_TIMEOUT_S, self._give_up)
        return self._last_request_id

    def forget(self, request_id: int) -> Sequence[Waiter]:
        """Stop the timeout of a write, and return its waiters unless it has timed out."""
        _, waiters = self._waiting.pop(request_id, (0, ()))
        return waiters

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:
        start = 0
        for future, count in self.forget(request_id):
            if not future.done():
                future.set_result(Outcomes(revision, outcomes[start : start + count]))
            start += count

    def failed(self, request_id: int, error: WaypostError) -> None:
        for future, _ in self.forget(request_id):
            if not future.done():
                future.set_exception(error)

    def _give_up(self) -> None:
        """Fail the writes that have timed out, and set the timer for the next deadline."""
        self._timer = None
        for request_id, (deadline_s, _) in list(self._waiting.items()):
            if deadline_s > self._now_s():
                self._timer = self._loop.call_later(deadline_s - self._now_s(), self._give_up)
                return

            why = (
                f"The change was not committed within {WRITE_TIMEOUT_S:g} s but may still be "
                "applied."
            )
            self.failed(request_id, TimedOut(f"{why} Check the state before retrying."))


class SlowLog:
    """Measures the time that the log spends waiting for disks."""

    def __init__(self, now_ns: int) -> None:
        self._ticked_ns = now_ns
        # The last tick at which the log had committed something new or was idle.
        self._progressed_ns = now_ns
        self._revision = 0

    @property
    def hung_reason(self) -> str:
        """A message if the disks count as hung, or "" if they do not."""
        waited_ns = self._ticked_ns - self._progressed_ns
        if waited_ns < HUNG_NS:
            return ""
        return (
            f"The log has been waiting for a disk for {waited_ns / 1e9:.0f} s. Check the disks of "
            "all members, starting with this node."
        )

    def tick(self, now_ns: int, revision: int, *, is_committing: bool) -> int:
        """Return the part of the time since the last tick that does not count toward timeouts."""
        elapsed_ns = now_ns - self._ticked_ns
        self._ticked_ns = now_ns
        if revision != self._revision or not is_committing:
            self._revision = revision
            self._progressed_ns = now_ns

        is_slow = 0 < now_ns - self._progressed_ns < HUNG_NS
        if not is_slow:
            return 0
        # Only one part in ``SLOWDOWN`` of the elapsed time counts toward the timeouts.
        return elapsed_ns - elapsed_ns // SLOWDOWN
