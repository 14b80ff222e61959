"""Detects from the client thread when the application's event loop is blocked.

The client thread keeps instances registered even if the application can no longer serve requests,
so it must report a blocked loop. Short stalls are tolerated. The watchdog counts its own ticks
instead of elapsed time, so suspending the whole process does not trigger it.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

# How often the watchdog pings the application's event loop. Each ping wakes two threads, which
# costs an idle process as much as its connection does.
PING_INTERVAL_S: Final = 5.0

# The loop counts as blocked after this many ping intervals without a response. They add up to one
# minute, which avoids false alarms when the loop is merely busy.
MISSED_PINGS_MAX: Final = 12


class LoopWatchdog:
    """Pings an event loop periodically, and reports when it blocks and when it recovers."""

    def __init__(
        self,
        watched: asyncio.AbstractEventLoop,
        *,
        on_change: Callable[[bool], None],
        on_closed: Callable[[], None],
    ) -> None:
        """Start the watchdog on the running loop, which also runs both callbacks.

        ``on_change`` receives True when ``watched`` blocks, and False when it recovers.
        ``on_closed`` is called when ``watched`` has been closed.
        """
        self._watched = watched
        self._on_change = on_change
        self._on_closed = on_closed
        self._missed_pings = 0
        self._has_responded = True
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(PING_INTERVAL_S, self._ping)

    def stop(self) -> None:
        self._timer.cancel()

    def _ping(self) -> None:
        self._timer = self._loop.call_later(PING_INTERVAL_S, self._ping)
        if self._watched.is_closed():
            self.stop()
            self._on_closed()
            return

        if self._has_responded:
            self._on_pong()
            self._has_responded = False
            with suppress(RuntimeError):  # The loop may have just been closed.
                self._watched.call_soon_threadsafe(self._respond)
            return

        self._missed_pings += 1
        if self._missed_pings == MISSED_PINGS_MAX:
            self._on_change(True)

    def _respond(self) -> None:
        """Acknowledge a ping. This method runs on the application's event loop."""
        self._has_responded = True
        if self._missed_pings >= MISSED_PINGS_MAX:  # A recovery must not wait for the next ping.
            with suppress(RuntimeError):  # The client thread may have exited.
                self._loop.call_soon_threadsafe(self._on_pong)

    def _on_pong(self) -> None:
        if self._missed_pings >= MISSED_PINGS_MAX:
            self._on_change(False)
        self._missed_pings = 0
