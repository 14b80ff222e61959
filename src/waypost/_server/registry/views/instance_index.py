"""Look up instances by a property, such as their host, without scanning the catalog.

The index is built on first use and then updated through a watch. Index entries can be stale, so
each lookup verifies that the instance still has the property.

The index is the ``Reader`` of its own watch. A *key* is a value of the property. A *place* is the
service and id of an instance, and a *hint* is an entry that maps a key to a place.
"""

from collections.abc import Callable, Collection, Hashable, Iterator
from itertools import islice
from typing import Final, Generic, TypeVar

from waypost._server.catalog.rows import Records
from waypost._server.catalog.tables.services import key_of
from waypost._server.registry.reads.watcher import ChangeBatch
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import cooperatively, sorted_cooperatively
from waypost._server.runtime.scheduler import scheduler
from waypost.model import InstanceKey, Record

_Key = TypeVar("_Key", bound=Hashable)
_SPARE: Final = 1_024
"""The number of extra stale entries that are allowed before the index is rebuilt.

This allowance prevents frequent rebuilds of a small index.
"""
_INDEXED_AT_ONCE: Final = 2_000
"""The number of instances that a synchronous lookup indexes itself, which takes about 10 ms."""


class InstanceIndex(Generic[_Key]):
    """An index of the registry's instances by one property."""

    is_slow = False
    """Part of ``Reader``. The index has no buffer that could fill up."""

    def __init__(self, reads: ReadView, keys_of: Callable[[Record], Collection[_Key]]) -> None:
        """Create an empty index. ``keys_of`` returns the values to index an instance under."""
        self._reads = reads
        self._keys_of = keys_of
        self._stop: Callable[[], None] | None = None
        """Ends the watch, or is None while the index does not watch the catalog."""
        self._reset()

    def _reset(self) -> None:
        """Empty the index, and prepare a new build, which the next lookup runs."""
        self._hints: dict[_Key, InstanceKey | dict[InstanceKey, None]] = {}
        """A mapping from each property value to the instances that have that value.

        Most values belong to only one instance. Such an instance is stored directly instead of in a
        nested dict, which saves a lot of memory.
        """
        self._added = 0
        """The number of instances indexed since the last rebuild, including removed instances."""
        self._building = self._build()
        """The steps of the current build. A build stops when another one has replaced it here."""
        self._has_begun = False
        """Whether ``find_at_once`` has started the current build."""

    async def find(self, key: _Key) -> list[Record]:
        """Return the instances with a property value, sorted by service and id."""
        # Finish the build. A reset may start a new build during a pause, which must finish too.
        while True:
            building = self._building
            async for _ in cooperatively(building):
                pass
            if building is self._building:
                break

        places = await sorted_cooperatively(self._places(key))
        records = (self._verified(key, place) for place in places)
        return [record async for record in cooperatively(records) if record is not None]

    def find_at_once(self, key: _Key) -> list[Record]:
        """Return the matching instances synchronously.

        If the index must be built first and the catalog is large, the build continues in later time
        slices, and the result is incomplete until the build has finished.
        """
        if not self._has_begun:
            self._has_begun = True
            for _ in islice(self._building, _INDEXED_AT_ONCE):
                pass
            scheduler().run(self._building)

        records = (self._verified(key, place) for place in sorted(self._places(key)))
        return [record for record in records if record is not None]

    def _places(self, key: _Key) -> list[InstanceKey]:
        hints = self._hints.get(key, {})
        return [hints] if isinstance(hints, tuple) else list(hints)

    def _verified(self, key: _Key, place: InstanceKey) -> Record | None:
        """Return an indexed instance, or remove the entry and return None if it is stale."""
        record = self._reads.catalog.find(*place)
        if record is not None and key in self._keys_of(record):
            return record

        hints = self._hints.get(key)
        if isinstance(hints, dict):
            hints.pop(place, None)
        # Remove the key if this place was its only hint, or if its dict is now empty.
        is_last = hints in (place, {})
        if is_last:
            del self._hints[key]
        return None

    def close(self) -> None:
        """Discard the index and stop watching the catalog. The next lookup rebuilds the index."""
        if self._stop is not None:
            self._stop()
            self._stop = None
            self._reset()

    def send_snapshot(self, revision: int, records: Records) -> None:  # noqa: ARG002
        self._reset()

    def send_changes(self, batch: ChangeBatch) -> None:
        for change in batch.changes:
            if change.kind != "down":
                self._add(change.record)
        # Removed instances stay in the index, so start again once most entries are stale.
        if self._added > 2 * self._reads.catalog.services.instance_count + _SPARE:
            self._reset()

    def send_bookmark(self, revision: int) -> None:
        """Ignore a bookmark message, which contains only a revision and no changes."""

    def _build(self) -> Iterator[None]:
        """Start watching all services and index the current instances, yielding after each one."""
        if self._stop is None:
            self._stop = self._reads.listen("", self)

        building = self._building
        for name in self._reads.catalog.service_names():
            for record in self._reads.catalog.records(name):
                self._add(record)
                yield
                if building is not self._building:
                    return

    def _add(self, record: Record) -> None:
        are_new = [self._add_hint(key, key_of(record)) for key in self._keys_of(record)]
        if any(are_new):
            self._added += 1

    def _add_hint(self, key: _Key, place: InstanceKey) -> bool:
        """Add an instance to the index under ``key``. Return True if it was not there already."""
        known = self._hints.get(key)
        if known is None:
            self._hints[key] = place
        elif known == place or place in known:
            return False
        elif isinstance(known, tuple):  # The key had a single place, and now needs a dict.
            self._hints[key] = {known: None, place: None}
        else:
            known[place] = None
        return True
