"""Provide a future for each pending write, and fail the future if the write times out.

All writes share one timer, because creating a timer costs more than processing a small write.
"""

import asyncio
from typing import Final

from waypost._protocol.commands import Outcome
from waypost._protocol.wire import Outcomes
from waypost.errors import TimedOut, WaypostError

WRITE_TIMEOUT_S: Final = 5.0
"""The overall timeout for a write.

The value allows time to wait for a leader and to forward the write to that leader once.
"""


class AwaitedWrites:
    """Resolves the future of each pending write when the write completes, fails or times out."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[int, tuple[float, asyncio.Future[Outcomes]]] = {}
        """The deadline and future of each write by request id, oldest first."""
        self._last_request_id = 0
        self._timer: asyncio.TimerHandle | None = None
        self._extended_s = 0.0

    def _now_s(self) -> float:
        return self._loop.time() - self._extended_s

    def extend(self, by_s: float) -> None:
        """Postpone the timeouts of all pending writes."""
        self._extended_s += by_s

    def expect(self) -> tuple[int, "asyncio.Future[Outcomes]"]:
        """Return a new request id and the future that will receive the write's outcomes."""
        self._last_request_id += 1
        future: asyncio.Future[Outcomes] = self._loop.create_future()
        self._waiting[self._last_request_id] = self._now_s() + WRITE_TIMEOUT_S, future
        if self._timer is None:
            self._timer = self._loop.call_later(WRITE_TIMEOUT_S, self._give_up)
        return self._last_request_id, future

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:
        _, future = self._waiting.pop(request_id, (0, None))
        if future is not None and not future.done():
            future.set_result(Outcomes(revision, outcomes))

    def failed(self, request_id: int, error: WaypostError) -> None:
        _, future = self._waiting.pop(request_id, (0, None))
        if future is not None and not future.done():
            future.set_exception(error)

    def _give_up(self) -> None:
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
