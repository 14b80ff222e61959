"""Wake the requests that are waiting for changes to keys, prefixes, lock sessions or events.

A change wakes only the requests that it affects. Prefixes are indexed by length, so each changed
key needs one lookup per distinct prefix length. If there are fewer prefixes than such lookups, each
prefix is searched for in the changed keys instead.

Invariant: An affected request is woken after the entry has been applied to the catalog. A wake-up
is only a hint, so the request must read the catalog itself.
"""

from bisect import bisect_left
from collections.abc import Callable, Collection
from functools import partial
from typing import Final

from waypost._server.catalog.state import Touched
from waypost._server.indexes import add_count, discard_from

Wake = Callable[[], None]
_LOCK_SESSIONS: Final = "lock sessions"
_EVENTS: Final = "events"


class KeyWaits:
    """The waiting requests. Each ``on_`` method returns a function that unsubscribes."""

    def __init__(self) -> None:
        self._by_key: dict[str, dict[Wake, None]] = {}
        self._by_prefix: dict[str, dict[Wake, None]] = {}
        self._lengths: dict[int, int] = {}  # The number of watched prefixes of each length.
        self._by_topic: dict[str, dict[Wake, None]] = {}
        self._changed: list[str] | None = None  # The sorted keys, while `publish` wakes a prefix.

    def on_key(self, key: str, wake: Wake) -> Callable[[], None]:
        """Call ``wake`` whenever a key changes. Return a function that unsubscribes."""
        return _subscribe(self._by_key, key, wake)

    def on_prefix(self, prefix: str, wake: Wake) -> Callable[[], None]:
        """Call ``wake`` whenever a key under ``prefix`` changes. Return an unsubscribe function."""
        if prefix not in self._by_prefix:
            add_count(self._lengths, len(prefix), 1)
        remove = _subscribe(self._by_prefix, prefix, wake)
        return partial(self._remove_prefix, prefix, remove)

    def on_lock_sessions(self, wake: Wake) -> Callable[[], None]:
        """Call ``wake`` whenever a lock session opens or closes. Return an unsubscribe function."""
        return _subscribe(self._by_topic, _LOCK_SESSIONS, wake)

    def on_events(self, wake: Wake) -> Callable[[], None]:
        """Call ``wake`` for each new event. Return a function that unsubscribes."""
        return _subscribe(self._by_topic, _EVENTS, wake)

    def publish(self, touched: Touched) -> None:
        """Wake the requests that are affected by an entry's changes."""
        due: dict[Wake, None] = {}
        if self._by_key:
            for key in touched.keys:
                due.update(self._by_key.get(key, ()))
        prefixes = self._watched_prefixes_of(touched.keys)
        for prefix in prefixes:
            due.update(self._by_prefix[prefix])
        if touched.lock_sessions:
            due.update(self._by_topic.get(_LOCK_SESSIONS, ()))
        if touched.events:
            due.update(self._by_topic.get(_EVENTS, ()))

        self._changed = sorted(touched.keys) if prefixes else None
        try:
            for wake in due:
                wake()
        finally:
            self._changed = None

    def changed_under(self, prefix: str) -> list[str] | None:
        """Return the keys for which a prefix is being woken, or None if any may have changed."""
        keys = self._changed
        if keys is None:
            return None
        start = bisect_left(keys, prefix)
        end = bisect_left(keys, True, start, key=lambda key: not key.startswith(prefix))
        return keys[start:end]

    def _watched_prefixes_of(self, keys: Collection[str]) -> list[str]:
        """Return each watched prefix that covers one of the keys, using the fewest lookups."""
        if len(keys) * len(self._lengths) <= len(self._by_prefix):
            # There are few keys. Cut each key to each watched length, and look up the results.
            prefixes = {key[:length]: None for length in self._lengths for key in keys}
            return [prefix for prefix in prefixes if prefix in self._by_prefix]

        # There are few prefixes. Search for each one in the sorted keys.
        ordered = sorted(keys)
        watched: list[str] = []
        for prefix in self._by_prefix:
            position = bisect_left(ordered, prefix)
            if position < len(ordered) and ordered[position].startswith(prefix):
                watched.append(prefix)
        return watched

    def wake_all(self) -> None:
        """Wake all requests after the catalog has been replaced."""
        for waiting in (self._by_key, self._by_prefix, self._by_topic):
            for wakes in list(waiting.values()):
                for wake in list(wakes):
                    wake()

    def _remove_prefix(self, prefix: str, remove: Callable[[], None]) -> None:
        if prefix in self._by_prefix:
            remove()
            if prefix not in self._by_prefix:
                add_count(self._lengths, len(prefix), -1)


def _subscribe(waiting: dict[str, dict[Wake, None]], key: str, wake: Wake) -> Callable[[], None]:
    waiting.setdefault(key, {})[wake] = None
    return partial(discard_from, waiting, key, wake)
