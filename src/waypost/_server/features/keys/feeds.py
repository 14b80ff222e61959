"""Push the changed keys under a prefix to all of its watchers.

The watchers of a prefix share one feed, which has a copy of the keys. The feed works in rounds.
Each round updates the copy, encodes the difference once, and sends it to every watcher. Changes
that arrive meanwhile are merged into the next round.

Nothing is queued for a slow watcher. It gets a snapshot when it can read again, like a new one.
"""

from collections.abc import Iterator
from typing import Final, Protocol

from waypost._base.protocol.access.key_names import short_key
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.keys import (
    WATCHED_BYTES_MAX,
    WATCHED_KEYS_MAX,
    Key,
    KeyChanges,
    too_large,
)
from waypost._server.catalog.tables.keys import Pair
from waypost._server.registry.node import Node
from waypost._server.runtime.scheduler import scheduler
from waypost.errors import WaypostError

_KEY_BYTES: Final = 160  # The memory of a copied key, apart from its name. The value is shared.


class KeyWatcher(Protocol):
    @property
    def is_slow(self) -> bool: ...

    def send(self, body: bytes) -> None:
        """Send an encoded ``KeyChanges``."""
        ...

    def pay_for(self, size: int) -> None:
        """Count the memory of the feed toward the client's limit, or raise ``Overloaded``."""
        ...

    def fail(self, error: WaypostError) -> None:
        """End the watch with an error, and leave the feed."""
        ...


class KeyFeeds:
    """The feeds of one node. The caller checks that a watcher may read the whole prefix."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._by_prefix: dict[str, _Feed] = {}

    def __len__(self) -> int:
        return len(self._by_prefix)

    def join(self, prefix: str, watcher: KeyWatcher) -> None:
        if prefix not in self._by_prefix:
            self._by_prefix[prefix] = _Feed(self._node, prefix)
        feed = self._by_prefix[prefix]
        feed.watchers[watcher] = None
        feed.behind[watcher] = None
        feed.run_soon()

    def resume(self, prefix: str, watcher: KeyWatcher) -> None:
        """Bring a watcher up to date that is no longer slow."""
        feed = self._by_prefix.get(prefix)
        if feed is not None and watcher in feed.behind:
            feed.run_soon()

    def leave(self, prefix: str, watcher: KeyWatcher) -> None:
        """Remove a watcher, unless it has not joined."""
        feed = self._by_prefix.get(prefix)
        if feed is None or watcher not in feed.watchers:
            return

        del feed.watchers[watcher]
        feed.behind.pop(watcher, None)
        if feed.watchers:
            feed.run_soon()  # Another watcher may have to pay for the feed.
        else:
            feed.unsubscribe()
            del self._by_prefix[prefix]


class _Feed:
    def __init__(self, node: Node, prefix: str) -> None:
        self._node = node
        self._prefix = prefix
        self.watchers: dict[KeyWatcher, None] = {}
        self.behind: dict[KeyWatcher, None] = {}  # The watchers that need a snapshot.

        self._keys: dict[str, Key] = {}  # By full name.
        self._name_bytes = 0
        self._value_bytes = 0
        # The full names that have changed since the latest round, or None if any may have.
        self._touched: dict[str, None] | None = None

        self._is_running = False
        self._is_due = False
        self.unsubscribe = node.observers.key_waits.on_prefix(prefix, self._note_change)

    def _note_change(self) -> None:
        names = self._node.observers.key_waits.changed_under(self._prefix)
        if names is None or self._touched is None or len(self._touched) > WATCHED_KEYS_MAX:
            self._touched = None
        else:
            self._touched.update(dict.fromkeys(names))
        self.run_soon()

    def run_soon(self) -> None:
        if not self._is_due and not self._is_running:
            scheduler().defer(self._start_round)
        self._is_due = True

    def _start_round(self) -> None:
        self._is_due = False
        self._is_running = True
        scheduler().run(self._round())

    def _round(self) -> Iterator[None]:
        try:
            if self.watchers:
                yield from self._send(self._update())
        except WaypostError as error:
            for watcher in list(self.watchers):
                watcher.fail(error)
        finally:
            self._is_running = False
            if self._is_due:
                scheduler().defer(self._start_round)

    def _send(self, changes: KeyChanges) -> Iterator[None]:
        self._charge_oldest()
        has_changes = bool(changes.keys or changes.deleted)
        body = wire.encode(changes)
        snapshot = b""

        for watcher in list(self.watchers if has_changes else self.behind):
            yield
            if watcher not in self.watchers:
                continue
            if watcher.is_slow:
                self.behind[watcher] = None
            elif watcher in self.behind:
                del self.behind[watcher]
                snapshot = snapshot or wire.encode(
                    KeyChanges(changes.revision, True, list(self._keys.values()), [])
                )
                watcher.send(snapshot)
            else:
                watcher.send(body)

    def _charge_oldest(self) -> None:
        oldest = next(iter(self.watchers))
        try:
            oldest.pay_for(self._name_bytes + _KEY_BYTES * len(self._keys))
        except WaypostError as error:
            oldest.fail(error)

    def _update(self) -> KeyChanges:
        """Bring the copy up to date, and return the values that have changed.

        Raises:
            Rejected: The prefix is too large.
        """
        catalog = self._node.catalog
        touched = self._touched
        self._touched = {}
        changes = KeyChanges(catalog.revision, False, [], [])

        for name in list(self._keys) if touched is None else touched:
            self._copy(name, catalog.keys.find(name), changes)
        if touched is None:
            for pair in catalog.keys.under(self._prefix):
                self._copy(pair.key, pair, changes)
                self._require_size()

        self._require_size()
        return changes

    def _copy(self, name: str, pair: Pair | None, changes: KeyChanges) -> None:
        old = self._keys.pop(name, None)
        if old is not None:
            self._name_bytes -= len(name.encode())
            self._value_bytes -= len(old.value)

        if pair is None or pair.is_only_lock:
            if old is not None:
                changes.deleted.append(old.name)
            return

        key = self._keys[name] = Key(short_key(name), pair.value, pair.revision)
        self._name_bytes += len(name.encode())
        self._value_bytes += len(key.value)
        if old is None or old.value != key.value:  # A lock changes only the revision.
            changes.keys.append(key)

    def _require_size(self) -> None:
        size = self._name_bytes + self._value_bytes
        if len(self._keys) > WATCHED_KEYS_MAX or size > WATCHED_BYTES_MAX:
            raise too_large(self._prefix, "watch", WATCHED_KEYS_MAX, WATCHED_BYTES_MAX)
