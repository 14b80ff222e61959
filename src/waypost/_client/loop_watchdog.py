"""Watches whether the program's event loop turns, from the thread that its client runs on.

The client keeps the program's instances registered, so it has to notice when the program cannot
serve them: an event loop that stands still serves nobody.  One that is busy for a moment does no
harm.  Only time in which this thread ran is counted, so a process that was stopped as a whole is
not blamed.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

PING_INTERVAL_S: Final = 1.0
MISSED_PINGS_MAX: Final = 60
"""A loop that let more questions than that go unanswered stands still."""


class LoopWatchdog:
    """Asks a loop to answer, over and over, and tells when it does not, and when it does again."""

    def __init__(
        self,
        watched: asyncio.AbstractEventLoop,
        *,
        on_change: Callable[[bool], None],
        on_closed: Callable[[], None],
        ping_interval_s: float = PING_INTERVAL_S,
    ) -> None:
        """``on_change`` is told whether it stands still; both are called on the loop of here."""
        self._watched = watched
        self._on_change = on_change
        self._on_closed = on_closed
        self._ping_interval_s = ping_interval_s
        self._missed_pings = 0
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(ping_interval_s, self._ping)

    def stop(self) -> None:
        self._timer.cancel()

    def _ping(self) -> None:
        self._timer = self._loop.call_later(self._ping_interval_s, self._ping)
        if self._watched.is_closed():
            self.stop()
            self._on_closed()
            return
        self._missed_pings += 1
        if self._missed_pings == 1:
            with suppress(RuntimeError):  # closed just now
                self._watched.call_soon_threadsafe(self._respond)
        elif self._missed_pings == MISSED_PINGS_MAX + 1:
            self._on_change(True)

    def _respond(self) -> None:
        """Run by the watched loop, once it turns."""
        with suppress(RuntimeError):  # the client is closed, and its thread gone
            self._loop.call_soon_threadsafe(self._on_pong)

    def _on_pong(self) -> None:
        if self._missed_pings > MISSED_PINGS_MAX:
            self._on_change(False)
        self._missed_pings = 0
