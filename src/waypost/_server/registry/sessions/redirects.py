"""Decide when a node without a quorum redirects its clients to other nodes, which may have one."""

from collections.abc import Callable
from typing import Final

_REDIRECT_INTERVAL_NS: Final = 2_000_000_000
"""The time between two redirects, which lets the clients reconnect."""
_STARTUP_DELAY_NS: Final = 8_000_000_000
"""The additional wait before the first redirect.

After a power failure, all nodes start at the same time. Redirecting clients during that time is
pointless, because the other nodes are not ready either.
"""


class Redirects:
    """The timer of the redirects."""

    def __init__(self, redirect_clients: Callable[[], None], now_ns: int) -> None:
        self._redirect_clients = redirect_clients
        self._next_ns = now_ns + _STARTUP_DELAY_NS + _REDIRECT_INTERVAL_NS
        """The earliest time of the next redirect."""

    def redirect_if_due(self, now_ns: int) -> None:
        """Redirect the clients, unless it is too early. Call this while there is no quorum."""
        if now_ns >= self._next_ns:
            self._next_ns = now_ns + _REDIRECT_INTERVAL_NS
            self._redirect_clients()

    def allow_at_once(self) -> None:
        """Let the next redirect happen without a wait. Call this while there is a quorum."""
        self._next_ns = (
            _REDIRECT_INTERVAL_NS  # As if the last redirect was at time 0, which is long ago.
        )

    def end_startup_delay(self, now_ns: int) -> None:
        """Wait at most one more interval."""
        self._next_ns = min(self._next_ns, now_ns + _REDIRECT_INTERVAL_NS)

    def postpone(self, now_ns: int) -> None:
        """Wait at least one more interval."""
        self._next_ns = max(self._next_ns, now_ns + _REDIRECT_INTERVAL_NS)
