"""Warns the user before a token expires that the client cannot renew by itself."""

import asyncio

from waypost._os.safe_logging import SafeLogger
from waypost._protocol.access.credentials import WARN_OF_END_MS
from waypost._protocol.durations import format_time_left

log = SafeLogger("waypost.client")


class TokenWarning:
    """A timer that logs a warning ``WARN_OF_END_MS`` before the client's token expires."""

    def __init__(self) -> None:
        self._timer: asyncio.TimerHandle | None = None

    def schedule(self, token_left_ms: int) -> None:
        """Start the timer. If the token has less time left than the notice, warn at once."""
        notice_ms = min(token_left_ms, WARN_OF_END_MS)
        delay_s = (token_left_ms - notice_ms) / 1000
        text = "The token in $WAYPOST expires in %s. Ask an admin for a new one."
        self._timer = asyncio.get_running_loop().call_later(
            delay_s, log.warning, text, format_time_left(notice_ms)
        )

    def cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
