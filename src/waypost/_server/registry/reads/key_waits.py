"""Wakes requests that wait for a change of a key, a prefix, the lock sessions or the events.

A change wakes only the requests that wait for it.  Prefixes are found by their length: each changed
key is looked up once for every length that any request waits with.

Invariant: if an entry changes what a request waits for, the request is woken after the catalog has
the entry.  Waking is only a hint, so the request looks at the catalog itself.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from waypost._server.catalog.state import Touched

Wake = Callable[[], None]
_LOCK_SESSIONS: Final = "lock sessions"
_EVENTS: Final = "events"


class KeyWaits:
    """The requests that wait at this node."""

    def __init__(self) -> None:
        self._by_key: dict[str, dict[Wake, None]] = {}
        self._by_prefix: dict[str, dict[Wake, None]] = {}
        self._lengths: dict[int, int] = {}
        """How many prefixes have each length."""
        self._by_topic: dict[str, dict[Wake, None]] = {}

    def on_key(self, key: str, wake: Wake) -> Callable[[], None]:
        """Wake at each change of a key, until the returned function is called."""
        return _added(self._by_key, key, wake)

    def on_prefix(self, prefix: str, wake: Wake) -> Callable[[], None]:
        """Wake at each change of a key that begins with ``prefix``."""
        if prefix not in self._by_prefix:
            self._lengths[len(prefix)] = self._lengths.get(len(prefix), 0) + 1
        remove = _added(self._by_prefix, prefix, wake)
        return partial(self._remove_prefix, prefix, remove)

    def on_lock_sessions(self, wake: Wake) -> Callable[[], None]:
        """Wake when a lock session is opened or ends."""
        return _added(self._by_topic, _LOCK_SESSIONS, wake)

    def on_events(self, wake: Wake) -> Callable[[], None]:
        """Wake at each event."""
        return _added(self._by_topic, _EVENTS, wake)

    def publish(self, touched: Touched) -> None:
        """Wake everything that waits for one of these changes."""
        due: dict[Wake, None] = {}
        if self._by_key or self._by_prefix:
            lengths = list(self._lengths)
            for key in touched.keys:
                due.update(self._by_key.get(key, ()))
                for length in lengths:
                    if length <= len(key):
                        due.update(self._by_prefix.get(key[:length], ()))
        if touched.lock_sessions:
            due.update(self._by_topic.get(_LOCK_SESSIONS, ()))
        if touched.events:
            due.update(self._by_topic.get(_EVENTS, ()))
        for wake in due:
            wake()

    def wake_all(self) -> None:
        """Wake everything, because the catalog was replaced."""
        for waiting in (self._by_key, self._by_prefix, self._by_topic):
            for wakes in list(waiting.values()):
                for wake in list(wakes):
                    wake()

    def _remove_prefix(self, prefix: str, remove: Callable[[], None]) -> None:
        if prefix in self._by_prefix:
            remove()
            if prefix not in self._by_prefix:
                self._lengths[len(prefix)] -= 1
                if not self._lengths[len(prefix)]:
                    del self._lengths[len(prefix)]


def _added(waiting: dict[str, dict[Wake, None]], key: str, wake: Wake) -> Callable[[], None]:
    waiting.setdefault(key, {})[wake] = None
    return partial(_remove, waiting, key, wake)


def _remove(waiting: dict[str, dict[Wake, None]], key: str, wake: Wake) -> None:
    """Stop waiting; doing so twice has no effect."""
    wakes = waiting.get(key)
    if wakes is not None:
        wakes.pop(wake, None)
        if not wakes:
            del waiting[key]
