"""One timer that schedules the hedged requests of many calls on an event loop.

Almost every call finishes long before its hedge delay has passed. Creating a timer for each call
would cost more than the rest of the load-balancing logic combined.
"""

import asyncio
from collections.abc import Callable
from math import inf
from time import monotonic


class HedgeTimer:
    __slots__ = ("_handle", "_wakes_s", "due", "loop")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.due: dict[Callable[[], None], float] = {}
        """The time at which each callback is due. Remove an entry to cancel it."""
        self._wakes_s = inf
        self._handle: asyncio.TimerHandle | None = None

    def add(self, callback: Callable[[], None], at_s: float) -> None:
        self.due[callback] = at_s
        if at_s < self._wakes_s:
            self._wake_at(at_s)

    def _wake_at(self, at_s: float) -> None:
        if self._handle is not None:
            self._handle.cancel()
        self._wakes_s, self._handle = at_s, self.loop.call_later(at_s - monotonic(), self._wake)

    def _wake(self) -> None:
        now_s, self._wakes_s = monotonic(), inf
        for callback in [each for each, at_s in self.due.items() if at_s <= now_s]:
            del self.due[callback]
            callback()
        if self.due:
            self._wake_at(min(self.due.values()))
