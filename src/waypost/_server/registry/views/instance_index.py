"""Finds instances by a property of theirs, such as their host, without looking at all of them.

The index is built when it is first asked, and follows the changes from then on.  An entry is a
hint: whether the instance still has the property is looked up when it is found.
"""

from collections.abc import Callable, Collection, Hashable, Iterator
from typing import Final, Generic, TypeVar

from waypost._server.catalog.rows import Records
from waypost._server.catalog.tables.services import key_of
from waypost._server.registry.chunking import cooperatively
from waypost._server.registry.reads.watches import ChangeBatch
from waypost._server.registry.views.interface import ReadView
from waypost.model import InstanceKey, Record

_Key = TypeVar("_Key", bound=Hashable)
_SPARE: Final = 1_024


class InstanceIndex(Generic[_Key]):
    """The instances of a registry, by one property."""

    is_slow = False

    def __init__(self, reads: ReadView, keys_of: Callable[[Record], Collection[_Key]]) -> None:
        """``keys_of`` gives the values that an instance is found by, if any."""
        self._reads = reads
        self._keys_of = keys_of
        self._stop: Callable[[], None] | None = None
        self._begin_anew()

    def _begin_anew(self) -> None:
        self._hints: dict[_Key, InstanceKey | dict[InstanceKey, None]] = {}
        """Most values have one instance, and a dict for that one would be most of the index."""
        self._added = 0
        """How many instances got hints since it began, those that have gone since included."""
        self._building = self._build()

    async def find(self, key: _Key) -> list[Record]:
        """Find the instances with that property, ordered by service and id."""
        async for _ in cooperatively(self._building):
            pass
        return self.find_at_once(key)

    def find_at_once(self, key: _Key) -> list[Record]:
        """The same without a pause, however long the index takes to build."""
        for _ in self._building:
            pass
        hints, found = self._hints.pop(key, {}), list[Record]()
        for place in [hints] if isinstance(hints, tuple) else sorted(hints):
            record = (self._reads.catalog.service(place[0]) or {}).get(place[1])
            if record is not None and key in self._keys_of(record):
                self._hint(key, place)
                found.append(record)
        return found

    def close(self) -> None:
        """Drop the index; it is built again when it is next asked."""
        if self._stop is not None:
            self._stop()
            self._stop = None
            self._begin_anew()

    def send_snapshot(self, revision: int, records: Records) -> None:  # noqa: ARG002
        self._begin_anew()

    def send_changes(self, batch: ChangeBatch) -> None:
        for change in batch.changes:
            if change.kind != "down":
                self._add(change.record)
        if self._added > 2 * self._reads.catalog.services.instance_count + _SPARE:
            self._begin_anew()

    def send_bookmark(self, revision: int) -> None:
        """Nothing changed."""

    def _build(self) -> Iterator[None]:
        if self._stop is None:
            self._stop = self._reads.listen("", self)
        for name in self._reads.catalog.service_names():
            for record in self._reads.catalog.records(name):
                self._add(record)
                yield

    def _add(self, record: Record) -> None:
        are_new = [self._hint(key, key_of(record)) for key in self._keys_of(record)]
        self._added += any(are_new)

    def _hint(self, key: _Key, place: InstanceKey) -> bool:
        """Add a hint, and tell whether it is new."""
        known = self._hints.get(key)
        if known is None:
            self._hints[key] = place
        elif known == place or place in known:
            return False
        elif isinstance(known, tuple):
            self._hints[key] = {known: None, place: None}
        else:
            known[place] = None
        return True
