"""Gives a server that has lost all working workers some time to start new ones."""

import asyncio
from collections.abc import Callable
from time import monotonic
from typing import Final

from waypost._lifecycle.connections import is_closed
from waypost._lifecycle.server import Server

REPLACEMENT_S: Final = 5.0
"""The shortest wait for a working worker, and the interval at which a wait checks the port."""


class ReplacementWait:
    """The wait for a working worker, after which a server counts as down.

    A wait lasts for ``REPLACEMENT_S``. While the server's port stays open, a slow application gets
    twice the time of its first start instead.

    Attributes:
        has_expired: Whether the wait has ended without a working worker. ``reset`` clears it.
    """

    def __init__(self, server: Server, on_expiry: Callable[[], None]) -> None:
        self._server = server
        self._on_expiry = on_expiry
        self._limit_s = REPLACEMENT_S
        self._timer: asyncio.TimerHandle | None = None
        """The latest timer, or None if no wait has begun since the last ``reset``."""
        self.has_expired = False

    def allow_for_start(self, start_s: float) -> None:
        """Adapt the wait to an application whose first start has taken ``start_s`` seconds."""
        self._limit_s = max(REPLACEMENT_S, 2 * start_s)

    def begin(self) -> None:
        """Begin to wait, unless a wait is in progress or has expired."""
        if self._timer is None:
            self._check_later(monotonic() + self._limit_s)

    def reset(self) -> None:
        """End the wait, because the server has a working worker."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self.has_expired = False

    def _check_later(self, until_s: float) -> None:
        self._timer = asyncio.get_running_loop().call_later(REPLACEMENT_S, self._check, until_s)

    def _check(self, until_s: float) -> None:
        """Keep waiting while time is left and the port is open, and otherwise expire."""
        listening = self._server.listening
        if monotonic() < until_s and listening and not is_closed(listening):
            self._check_later(until_s)
        else:
            self.has_expired = True
            self._on_expiry()
