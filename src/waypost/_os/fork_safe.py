"""Opens a client on first use, and again in each forked child."""

import threading
from _thread import LockType
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Generic, TypeVar

from waypost._os.client_thread import CLOSED, Client, client_loop_of
from waypost._os.forks import after_fork
from waypost._os.threads import has_greenlets
from waypost.errors import Unavailable, WaypostError

_C = TypeVar("_C", bound=Client)


class ForkSafeClient(Generic[_C]):
    """A holder that lazily opens one client per process.

    A forked child cannot use its parent's client, so the child gets a new client on first use.
    """

    def __init__(self, open_client: Callable[[], _C]) -> None:
        self._open_client = open_client
        self._locks: dict[bool, LockType] = {}
        """The lock for a process that gevent has patched (True), and for any other (False)."""
        self._client: _C | None = None
        self._is_closed = False
        _open_holders.add(self)

    @property
    def _lock(self) -> LockType:
        """The lock that guards the client, which is a new one after gevent has patched.

        Opening a client yields to other greenlets, so a lock from before the patch would block all
        of them.
        """
        is_patched = has_greenlets()
        lock = self._locks.get(is_patched)
        if lock is None:
            # If two threads get here together, ``setdefault`` gives both the same lock.
            lock = self._locks.setdefault(is_patched, threading.Lock())
        return lock

    def close(self) -> None:
        """Close the client of this process, if one was opened."""
        _open_holders.discard(self)
        with self._lock:
            client = self._client
            self._client = None
            self._is_closed = True
        if client is not None:
            with suppress(WaypostError):
                client_loop_of(client).wait(client.close())

    def get(self) -> _C:
        """Return the client of this process, opening it on first use."""
        with self._lock:
            if self._is_closed:
                raise Unavailable(CLOSED)
            if self._client is None:
                self._client = self._open_client()
            return self._client

    def abandon_in_child(self) -> None:
        """Discard the inherited client after a fork, so that the child opens a new client."""
        self._locks = {}  # Another thread may have held the lock during the fork.
        self._client = None


_open_holders: set[ForkSafeClient[Any]] = set()


def _abandon_all() -> None:
    for holder in list(_open_holders):
        holder.abandon_in_child()


after_fork(_abandon_all)
