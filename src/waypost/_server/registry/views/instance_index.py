"""Look up instances by a property, such as their host, without scanning the catalog.

The index maps each value of the property to the service and id of each of the instances that have
it. It is built on first use, and a watch on the catalog then adds new and changed instances. The
watch removes no entries, so each lookup verifies that an instance still has the value.
"""

from collections.abc import Callable, Collection, Hashable, Iterator
from itertools import islice
from typing import Final

from waypost._server.catalog.rows import Records
from waypost._server.catalog.tables.services import key_of
from waypost._server.registry.reads.watcher import ChangeBatch
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import cooperatively, sorted_cooperatively
from waypost._server.runtime.scheduler import scheduler
from waypost.model import InstanceKey, Record

# The number of extra stale entries that are allowed before the index is rebuilt. This allowance
# prevents frequent rebuilds of a small index.
_SPARE: Final = 1_024

# The number of instances that a synchronous lookup indexes itself, which takes about 10 ms.
_INDEXED_AT_ONCE: Final = 2_000


class _KeysByValue[Value: Hashable]:
    """A mapping from each value to a set of instance keys.

    Most values belong to only one instance. Such a key is stored directly, which saves a lot of
    memory. Several keys are stored in a dict, which serves as an ordered set.
    """

    def __init__(self) -> None:
        self._entries: dict[Value, InstanceKey | dict[InstanceKey, None]] = {}

    def get(self, value: Value) -> list[InstanceKey]:
        entry = self._entries.get(value)
        if entry is None:
            return []
        return list(entry) if isinstance(entry, dict) else [entry]

    def add(self, value: Value, key: InstanceKey) -> bool:
        """Add a key under a value. Return True if it was not there already."""
        entry = self._entries.get(value)
        if entry is None:
            self._entries[value] = key
            return True

        if isinstance(entry, dict):
            is_new = key not in entry
            entry[key] = None
            return is_new

        if entry == key:
            return False
        self._entries[value] = {entry: None, key: None}
        return True

    def discard(self, value: Value, key: InstanceKey) -> None:
        entry = self._entries.get(value)
        if isinstance(entry, dict):
            entry.pop(key, None)
            if not entry:
                del self._entries[value]
        elif entry == key:
            del self._entries[value]


class InstanceIndex[Value: Hashable]:
    """An index of the registry's instances by one property.

    A large catalog takes long to index, so a generator builds the index, one instance per step. All
    lookups advance the same generator, and no instance is indexed twice. A reset empties the index
    and replaces the generator.
    """

    def __init__(self, reads: ReadView, values_of: Callable[[Record], Collection[Value]]) -> None:
        """Create an empty index. ``values_of`` returns the values to index an instance under."""
        self._reads = reads
        self._values_of = values_of

        # Ends the watch, or is None while the index does not watch the catalog.
        self._stop_watch: Callable[[], None] | None = None

        # The number of resets. Code that pauses compares it, to notice a reset in the pause.
        self._generation = 0

        self._reset()

    def _reset(self) -> None:
        """Empty the index, and prepare a new build, which the next lookup runs."""
        self._generation += 1
        self._keys: _KeysByValue[Value] = _KeysByValue()
        self._added = 0  # The instances indexed since the last reset, including removed ones.
        self._build_steps = self._build()
        self._is_build_scheduled = False  # `find_at_once` has scheduled `_build_steps`.

    async def find(self, value: Value) -> list[Record]:
        """Return the instances with a property value, sorted by service and id."""
        # Finish the build. A reset may prepare a new build during a pause, which must finish too.
        while True:
            generation = self._generation
            async for _ in cooperatively(self._build_steps):
                pass
            if generation == self._generation:
                break

        keys = await sorted_cooperatively(self._keys.get(value))
        records = (self._verified(value, key) for key in keys)
        return [record async for record in cooperatively(records) if record is not None]

    def find_at_once(self, value: Value) -> list[Record]:
        """Return the matching instances synchronously.

        If the index must be built first and the catalog is large, the build continues in the
        background, and the result is incomplete until the build has finished.
        """
        if not self._is_build_scheduled:
            self._is_build_scheduled = True
            for _ in islice(self._build_steps, _INDEXED_AT_ONCE):
                pass
            scheduler().run(self._build_steps)

        records = (self._verified(value, key) for key in sorted(self._keys.get(value)))
        return [record for record in records if record is not None]

    def close(self) -> None:
        """Discard the index and stop watching the catalog. The next lookup rebuilds the index."""
        if self._stop_watch is not None:
            self._stop_watch()
            self._stop_watch = None
            self._reset()

    def _verified(self, value: Value, key: InstanceKey) -> Record | None:
        """Return an indexed instance, or remove the entry and return None if it is stale."""
        record = self._reads.catalog.find(*key)
        if record is not None and value in self._values_of(record):
            return record

        self._keys.discard(value, key)
        return None

    def _build(self) -> Iterator[None]:
        """Start watching all services and index the current instances, yielding after each one."""
        if self._stop_watch is None:
            self._stop_watch = self._reads.listen("", self)

        generation = self._generation
        for name in self._reads.catalog.service_names():
            for record in self._reads.catalog.records(name):
                self._add(record)
                yield
                if generation != self._generation:  # A reset has replaced this build.
                    return

    def _add(self, record: Record) -> None:
        are_new = [self._keys.add(value, key_of(record)) for value in self._values_of(record)]
        if any(are_new):
            self._added += 1

    # The ``Reader`` protocol, through which the watch sends the catalog's changes to this index

    is_slow = False  # The index is never slow, because it has no buffer that could fill up.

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
