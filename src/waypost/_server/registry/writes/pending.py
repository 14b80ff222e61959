"""Gives a future to each write that a task awaits, and fails it if the log takes too long.

All writes share one timer: one for each would cost more than the rest of a small write.
"""

import asyncio
from typing import Final

from waypost._protocol.commands import Outcome
from waypost._protocol.wire import Outcomes
from waypost.errors import TimedOut, WaypostError

WRITE_TIMEOUT_S: Final = 5.0


class AwaitedWrites:
    """The owner of all such writes of one node."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[int, tuple[float, asyncio.Future[Outcomes]]] = {}
        """Deadlines and futures by ticket, the oldest first."""
        self._last_request_id = 0
        self._timer: asyncio.TimerHandle | None = None

    def expect(self) -> tuple[int, "asyncio.Future[Outcomes]"]:
        """Return the ticket to offer a write with, and the future that gets its outcomes."""
        self._last_request_id += 1
        future: asyncio.Future[Outcomes] = self._loop.create_future()
        self._waiting[self._last_request_id] = self._loop.time() + WRITE_TIMEOUT_S, future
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
            if deadline_s > self._loop.time():
                self._timer = self._loop.call_at(deadline_s, self._give_up)
                return
            why = f"not committed within {WRITE_TIMEOUT_S:g} s, and it may still be"
            self.failed(request_id, TimedOut(f"{why}: check the state before sending it again"))
