"""Keeps all calls of one process on one instance, for the call setting ``key = "caller"``.

The process uses a single affinity key, a ``CallerKey``, for all of its calls. The first pick hashes
that key like any other (see ``affinity``). The pool then remembers the instance, and keeps using it
even if the hash would prefer an instance that arrives later. The process moves to another instance
if its own becomes unusable or is ejected, which means taken out of use because it keeps failing.
"""

from collections.abc import Sequence
from typing import Final

from waypost._balance.endpoint import TrackedEndpoint

_BROKEN_FAILURES: Final = 5
"""The number of consecutive failures after which the process's instance may be ejected.

Moving to another instance ends the process's sessions, so a few bad requests must not be
enough.
"""
_BROKEN_NS: Final = 2_000_000_000
"""How long the instance must also have kept failing, so that a brief fault is not enough."""


class CallerKey(str):
    """The affinity key that all calls of a process share. The pool recognizes it by its type."""

    __slots__ = ()


class CallersInstance:
    """The instance of a ``CallerKey``, and its consecutive failures.

    The usual rules for an ejection compare an instance with its peers, which this process rarely
    calls. Their statistics are missing or outdated, so this class has a rule of its own.
    """

    def __init__(self, endpoint: TrackedEndpoint) -> None:
        self.endpoint = endpoint
        self._failures = 0
        self._began_ns = 0
        """The time of the first of the consecutive failures."""

    def note_served(self) -> None:
        self._failures = 0

    def note_failure(self, peers: Sequence[TrackedEndpoint], now_ns: int) -> str:
        """Record a failed or rejected call, and return the reason to eject the instance, or ""."""
        if not self._failures:
            self._began_ns = now_ns
        self._failures += 1

        is_broken = self._failures >= _BROKEN_FAILURES and now_ns - self._began_ns >= _BROKEN_NS
        # A peer is an alternative if it has neither failed nor been overloaded in the meantime.
        has_alternative = any(
            max(peer.ejection.last_failure_ns, peer.overload.until_ns) < self._began_ns
            for peer in peers
        )
        return "it failed several calls in a row" if is_broken and has_alternative else ""
