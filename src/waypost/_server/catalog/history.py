"""The latest changes of instances: who made them, when, why, and by which door.

A watch that was away is told from here what it missed.  A change is the row of its instance, and
rows repeat most of their bytes, so a few hundred of them are compressed together into a block.  A
block lists the services that it has changes of, and a question opens only those that it needs.

The history is part of a snapshot.  The same log gives the same blocks.

Invariants: entries stand in order of revision and are never empty.  Every change above ``floor`` is
here.  The changes of one revision are in one block, so all of them are told or none.
"""

import struct
from bisect import bisect_left
from collections import deque
from collections.abc import Collection, Container, Iterable, Iterator
from functools import lru_cache
from itertools import accumulate, takewhile
from operator import attrgetter
from typing import Final
from zlib import crc32

import msgspec
import zstandard

from waypost._server.catalog.rows import Row, unpack
from waypost.model import Change, ChangeKind, Revision, ServiceName

CHANGES_MAX: Final = 100_000
BYTES_MAX: Final = 48 << 20
"""Before compression.  Only large instances reach it."""
_BLOCKS: Final = 500
"""A block is closed at this share of either limit.  A question opens small blocks sooner."""
_ARRAY_32: Final = 0xDD
_LIST_HEAD: Final = struct.Struct(">BI")
"""How a list begins in MessagePack."""
_pack_into: Final = msgspec.msgpack.Encoder().encode_into


class Author(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Who made a change.  All of it is empty for the registry itself, as when a lease ends."""

    protocol: str = ""
    name: str = ""
    """The identity, if the write had one."""
    address: str = ""
    """The host that an identity wrote from."""


class EntryChanges(msgspec.Struct, frozen=True, array_like=True):
    """What one entry of the log changed."""

    revision: Revision = 0
    at_ms: int = 0
    """Cluster time."""
    wall_ms: int = 0
    """The leader's wall clock, in Unix time; 0 if the entry does not have it."""
    changes: list[tuple[ServiceName, ChangeKind, Author, Row]] = []
    """In order.  The row is the record after the change, and says why."""

    def services(self) -> dict[ServiceName, None]:
        return {service: None for service, *_ in self.changes}

    def unpacked(self, services: Container[ServiceName] | None = None) -> list[Change]:
        """The changes as watchers are told them: those of some services, or all."""
        return [
            Change(self.revision, kind, unpack(row), self.at_ms, author.name)
            for service, kind, author, row in self.changes
            if services is None or service in services
        ]


class Block(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The changes of some entries."""

    revision: Revision
    """Of the last entry."""
    at_ms: int
    """Of the last entry."""
    count: int
    size: int
    """Before compression."""
    services: bytes
    """Four bytes of checksum for each.  A match by chance only makes a reader open the block."""
    entries: bytes
    """A list of ``EntryChanges``, compressed by Zstandard."""


_decode_entries: Final = msgspec.msgpack.Decoder(list[EntryChanges]).decode
_split: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
_split_entry: Final = msgspec.msgpack.Decoder(tuple[int, int, int, msgspec.Raw]).decode
_decode_change: Final = msgspec.msgpack.Decoder(tuple[ServiceName, ChangeKind, Author, Row]).decode


class History:
    """A bounded log of changes, readable for one service or for all."""

    def __init__(self, *, changes_max: int = CHANGES_MAX) -> None:
        assert changes_max > 0
        self.floor: Revision = 0
        """Revision of the last change that was forgotten."""
        self.floor_ms = 0
        """Its cluster time."""
        self.revision: Revision = 0
        """No instance has changed since."""
        self.blocks: deque[Block] = deque()
        self.latest: list[EntryChanges] = []
        """The entries that are in no block yet."""
        self._changes_max = changes_max
        self._count = self._size = 0
        self._latest_count = 0
        self._latest_packed = bytearray(_LIST_HEAD.size)
        self._latest_services: dict[ServiceName, None] = {}
        self._compress = zstandard.ZstdCompressor(level=1).compress

    def __len__(self) -> int:
        return self._count + self._latest_count

    def begin_after(self, revision: Revision, at_ms: int) -> None:
        """Take note that the changes up to a revision, and up to its time, are forgotten."""
        self.floor, self.floor_ms = max(self.floor, revision), max(self.floor_ms, at_ms)
        self.revision = max(self.revision, revision)

    def add(self, entry: EntryChanges, services: dict[ServiceName, None]) -> None:
        """Add what the next entry changed, in these services."""
        assert entry.revision > self.revision
        self.revision = entry.revision
        self.latest.append(entry)
        _pack_into(entry, self._latest_packed, -1)
        self._latest_services |= services
        self._latest_count += len(entry.changes)
        is_long = self._latest_count * _BLOCKS >= self._changes_max
        if is_long or len(self._latest_packed) * _BLOCKS >= BYTES_MAX:
            self._close_block()

    def _close_block(self) -> None:
        _LIST_HEAD.pack_into(self._latest_packed, 0, _ARRAY_32, len(self.latest))
        block = Block(
            self.revision,
            self.latest[-1].at_ms,
            self._latest_count,
            len(self._latest_packed),
            _checksums(self._latest_services),
            # A copy, because the compressor's result keeps the memory that the worst case needs.
            bytes(memoryview(self._compress(self._latest_packed))),
        )
        self.latest, self._latest_services = [], {}
        self._latest_count, self._latest_packed = 0, bytearray(_LIST_HEAD.size)
        self.add_block(block)

    def add_block(self, block: Block) -> None:
        """Add the next block, and forget the oldest ones that are no longer needed."""
        blocks = self.blocks
        blocks.append(block)
        self.revision = block.revision
        self._count += block.count
        self._size += block.size
        while blocks and (
            self._count - blocks[0].count >= self._changes_max or self._size > BYTES_MAX
        ):
            oldest = blocks.popleft()
            self._count -= oldest.count
            self._size -= oldest.size
            self.begin_after(oldest.revision, oldest.at_ms)

    def since(self, service: ServiceName, revision: Revision) -> list[Change] | None:
        """Tell the changes of a service after a revision; None if some of them may be gone."""
        if revision < self.floor:
            return None
        checksum = _checksums([service])
        blocks = [block for block in self._blocks_after(revision) if checksum in block.services]
        entries = _entries(blocks, self.latest if service in self._latest_services else [])
        later = (entry for entry in entries if entry.revision > revision)
        return [change for entry in later for change in entry.unpacked((service,))]

    def since_all(self, revision: Revision) -> list[Change] | None:
        """Tell the changes of all services after a revision; None if some of them are gone."""
        if revision < self.floor:
            return None
        return [change for entry in self.entries(revision) for change in entry.unpacked()]

    def entries(self, after: Revision = 0) -> Iterator[EntryChanges]:
        """Go through the entries that are here now, while the history may go on."""
        entries = _entries(self._blocks_after(after), self.latest.copy())
        return (entry for entry in entries if entry.revision > after)

    def containing(
        self, parts: Collection[bytes], after: Revision
    ) -> Iterator[tuple[int, Change] | None]:
        """Go through the changes whose rows have one of these parts, each with its ``wall_ms``.

        None stands between two blocks, so that a reader can pause while nothing is found.
        """

        def has_part(packed: bytes) -> bool:
            return any(part in packed for part in parts)

        def found_in(entries: list[EntryChanges]) -> Iterator[tuple[int, Change]]:
            for entry in entries:
                for _, kind, _, row in entry.changes if entry.revision > after else ():
                    if has_part(row):
                        yield entry.wall_ms, Change(entry.revision, kind, unpack(row), entry.at_ms)

        latest = self.latest.copy()
        for block in self._blocks_after(after):
            if has_part(packed := zstandard.decompress(block.entries)):
                yield from found_in(_decode_entries(packed))
            yield None
        yield from found_in(latest)

    def at_or_after(self, at_ms: int) -> Iterator[Change] | None:
        """Go through the changes from a moment of cluster time on; None if some may be gone."""
        if self.floor and at_ms <= self.floor_ms:
            return None
        before = max((block.revision for block in self.blocks if block.at_ms < at_ms), default=0)
        later = (entry for entry in self.entries(before) if entry.at_ms >= at_ms)
        return (change for entry in later for change in entry.unpacked())

    def backwards(self, service: ServiceName, before: Revision) -> Iterator[EntryChanges]:
        """Go through the entries before a revision, the newest first, while the history may go on.

        With a ``service``, those without a change of it may be left out, and so may other changes.
        """
        blocks, checksum = list(self.blocks), _checksums([service]) if service else b""
        yield from (entry for entry in self.latest[::-1] if entry.revision < before)
        for block in blocks[bisect_left(blocks, before, key=attrgetter("revision")) :: -1]:
            if checksum in block.services:
                entries = _naming(service, block) if service else _opened(block.entries)[::-1]
                yield from (entry for entry in entries if entry.revision < before)

    def _blocks_after(self, revision: Revision) -> list[Block]:
        return [*takewhile(lambda block: block.revision > revision, reversed(self.blocks))][::-1]


def _entries(blocks: list[Block], latest: list[EntryChanges]) -> Iterator[EntryChanges]:
    for block in blocks:
        yield from _opened(block.entries)
    yield from latest


@lru_cache(8)  # the watches of a lost node come back together, and ask for the same blocks
def _opened(entries: bytes) -> list[EntryChanges]:
    return _decode_entries(zstandard.decompress(entries))


def _naming(service: ServiceName, block: Block) -> Iterator[EntryChanges]:
    """Decode only what has the name among its bytes, which takes a fifth of the time."""
    name = msgspec.msgpack.encode(service)
    for entry in _items_with(name, zstandard.decompress(block.entries)):
        revision, at_ms, wall_ms, changes = _split_entry(entry)
        found = list(map(_decode_change, _items_with(name, bytes(changes))))
        yield EntryChanges(revision, at_ms, wall_ms, found[::-1])


def _items_with(part: bytes, packed: bytes) -> Iterator[msgspec.Raw]:
    """The items of a packed list that contain these bytes, the last first."""
    items, end = _split(packed)[::-1], len(packed)
    from_end = list(accumulate(map(len, items)))
    while (at := packed.rfind(part, len(packed) - from_end[-1], end)) >= 0:
        number = bisect_left(from_end, len(packed) - at)
        yield items[number]
        end = len(packed) - from_end[number]


def _checksums(services: Iterable[ServiceName]) -> bytes:
    numbers = list(map(crc32, map(str.encode, services)))
    return struct.pack(f"<{len(numbers)}I", *numbers)
