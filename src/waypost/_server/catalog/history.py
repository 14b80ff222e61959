"""The history of recent instance changes, with their author, time, reason and protocol.

A watch that reconnects uses the history to catch up on missed changes. Each change stores the row
of its instance. Rows are highly repetitive, so a few hundred of them are compressed together into a
block. Each block lists the services that it contains, so a query decompresses only the relevant
blocks.

The history is included in snapshots. The same log always produces the same blocks.

Invariants:

- Entries are ordered by revision and are never empty.
- Every change after the revision ``floor`` is present.
- All changes of one revision are in the same block, so they are dropped together.
"""

import struct
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Container, Iterable, Iterator
from compression import zstd
from functools import lru_cache
from itertools import accumulate, takewhile
from operator import attrgetter
from typing import Final
from zlib import crc32

import msgspec

from waypost._server.catalog.rows import Row, key_of, pack, unpack
from waypost.model import Change, ChangeKind, InstanceId, Revision, ServiceName

# The number of changes to keep in the history. A watch client that misses more changes than this
# receives a full snapshot instead.
CHANGES_MAX: Final = 100_000

# The maximum uncompressed size of the history. This limit is reached before `CHANGES_MAX` only if
# the instance records are large.
BYTES_MAX: Final = 48 << 20

# The approximate number of compressed blocks in a full history. A block ends when it reaches its
# share of `CHANGES_MAX` or of `BYTES_MAX`. Small blocks are quick to decompress.
_BLOCKS: Final = 500

# The number of instances up to which searching a block's bytes is faster than decoding it.
_SEARCHED_MAX: Final = 20

_ARRAY_32: Final = 0xDD
_LIST_HEAD: Final = struct.Struct(">BI")  # The header of a MessagePack array with a 32-bit length.
_pack_into: Final = msgspec.msgpack.Encoder().encode_into


class Author(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The author of a change. All fields are empty for internal changes, such as a lease expiry."""

    protocol: str = ""
    name: str = ""  # The identity's name, or "" if the write was anonymous.
    address: str = ""  # The client's network address, recorded only for authenticated writes.

    @property
    def is_node(self) -> bool:
        """True if a node made the change by itself."""
        return not self.protocol and not self.name

    @property
    def is_anonymous_client(self) -> bool:
        """True if a client made the change without an identity."""
        return bool(self.protocol) and not self.name


class EntryChanges(msgspec.Struct, frozen=True, array_like=True):
    """The instance changes made by one log entry."""

    revision: Revision = 0
    at_ms: int = 0

    # The Unix time of the entry according to the leader's clock, or 0 if it was not recorded.
    wall_ms: int = 0

    # The changes in order. Each includes the instance's encoded record after the change.
    changes: list[tuple[ServiceName, ChangeKind, Author, Row]] = []

    def services(self) -> dict[ServiceName, None]:
        return {service: None for service, *_ in self.changes}

    def unpacked(self, services: Container[ServiceName] | None = None) -> list[Change]:
        """Decode this entry's changes. If ``services`` is given, skip all other services."""
        return [
            Change(self.revision, kind, unpack(row), self.at_ms, author.name)
            for service, kind, author, row in self.changes
            if services is None or service in services
        ]


class Block(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The compressed changes of consecutive log entries."""

    revision: Revision  # The revision of the last entry.
    at_ms: int  # The cluster time of the last entry.
    count: int
    size: int  # The uncompressed size in bytes.

    # The CRC-32 checksums of the service names in this block. A collision is harmless, because it
    # only causes the block to be decompressed unnecessarily.
    services: bytes

    entries: bytes  # A list of `EntryChanges`, compressed with Zstandard.


_decode_entries: Final = msgspec.msgpack.Decoder(list[EntryChanges]).decode

# Splits a MessagePack array into its items, without decoding them.
_split_array: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode

# Decodes the three numbers of an `EntryChanges`, and leaves its changes encoded.
_split_entry: Final = msgspec.msgpack.Decoder(tuple[int, int, int, msgspec.Raw]).decode

_decode_change: Final = msgspec.msgpack.Decoder(tuple[ServiceName, ChangeKind, Author, Row]).decode


class History:
    """A bounded log of instance changes that can be queried by service.

    New entries collect in ``latest``. When there are enough of them, they are compressed into one
    ``Block`` at the end of ``blocks``. The oldest blocks are dropped when the history is full.
    """

    def __init__(self, *, changes_max: int = CHANGES_MAX) -> None:
        assert changes_max > 0
        self.floor: Revision = 0  # The revision of the newest change that was dropped.
        self.floor_ms = 0  # The cluster time of the newest change that was dropped.
        self.revision: Revision = 0  # The revision of the most recent change to any instance.
        self.blocks: deque[Block] = deque()
        self.latest: list[EntryChanges] = []  # The entries that are not in a compressed block yet.
        self._changes_max = changes_max
        self._count = 0  # The number of changes in `blocks`.
        self._size = 0  # The uncompressed size of `blocks` in bytes.
        self._latest_count = 0

        # `latest` in MessagePack, after room for the array header that `_close_block` sets.
        self._latest_packed = bytearray(_LIST_HEAD.size)

        self._latest_services: dict[ServiceName, None] = {}

    def __len__(self) -> int:
        return self._count + self._latest_count

    def begin_after(self, revision: Revision, at_ms: int) -> None:
        """Record that the changes up to the given revision and time are no longer available."""
        self.floor = max(self.floor, revision)
        self.floor_ms = max(self.floor_ms, at_ms)
        self.revision = max(self.revision, revision)

    def skip_to(self, revision: Revision) -> None:
        """Record that changes up to a later revision were lost. The earlier ones stay listed."""
        if self.latest:
            self._close_block()  # A snapshot can have uncompressed entries only above its floor.
        self.begin_after(revision, self.floor_ms)

    def add(self, entry: EntryChanges, services: dict[ServiceName, None]) -> None:
        """Append the changes of the next log entry. ``services`` lists the affected services."""
        assert entry.revision > self.revision
        self.revision = entry.revision
        self.latest.append(entry)
        _pack_into(entry, self._latest_packed, -1)  # The offset -1 appends.
        self._latest_services |= services
        self._latest_count += len(entry.changes)

        is_long = self._latest_count * _BLOCKS >= self._changes_max
        is_large = len(self._latest_packed) * _BLOCKS >= BYTES_MAX
        if is_long or is_large:
            self._close_block()

    def _close_block(self) -> None:
        _LIST_HEAD.pack_into(self._latest_packed, 0, _ARRAY_32, len(self.latest))
        block = Block(
            revision=self.revision,
            at_ms=self.latest[-1].at_ms,
            count=self._latest_count,
            size=len(self._latest_packed),
            services=_checksums(self._latest_services),
            entries=zstd.compress(self._latest_packed, level=1),
        )

        self.latest = []
        self._latest_services = {}
        self._latest_count = 0
        self._latest_packed = bytearray(_LIST_HEAD.size)
        self.add_block(block)

    def add_block(self, block: Block) -> None:
        """Append a block, and drop the oldest blocks that exceed the limits."""
        blocks = self.blocks
        blocks.append(block)
        self.revision = block.revision
        self._count += block.count
        self._size += block.size

        while blocks and self._is_overfull():
            oldest = blocks.popleft()
            self._count -= oldest.count
            self._size -= oldest.size
            self.begin_after(oldest.revision, oldest.at_ms)

    def _is_overfull(self) -> bool:
        count_without_oldest = self._count - self.blocks[0].count
        return count_without_oldest >= self._changes_max or self._size > BYTES_MAX

    def since(
        self, service: ServiceName, revision: Revision, until: Revision | None = None
    ) -> list[Change] | None:
        """Return the changes after a revision, or None if some may have been dropped.

        An empty ``service`` selects all services. ``until`` is the last revision to include.
        """
        if revision < self.floor:
            return None

        entries = self.entries(revision, service)
        if until is not None:
            entries = takewhile(lambda entry: entry.revision <= until, entries)
        services = (service,) if service else None
        return [change for entry in entries for change in entry.unpacked(services)]

    def entries(self, after: Revision = 0, service: ServiceName = "") -> Iterator[EntryChanges]:
        """Iterate over the entries after a revision. Entries added later are not included.

        If ``service`` is not empty, entries that do not change that service may be omitted.
        """
        needs_latest = not service or service in self._latest_services
        latest = self.latest.copy() if needs_latest else []
        entries = _entries(self.blocks_after(after, service), latest)
        return (entry for entry in entries if entry.revision > after)

    def at_or_after(self, at_ms: int) -> Iterator[Change] | None:
        """Return an iterator over the changes at or after a cluster time.

        Return None if some of those changes may already have been dropped from the history.
        """
        if self.floor and at_ms <= self.floor_ms:
            return None

        before = self.revision_before(at_ms)
        later = (entry for entry in self.entries(before) if entry.at_ms >= at_ms)
        return (change for entry in later for change in entry.unpacked())

    def revision_before(self, at_ms: int) -> Revision:
        """Return a revision that precedes all changes at or after a cluster time."""
        earlier_count = bisect_left(self.latest, at_ms, key=attrgetter("at_ms"))
        if earlier_count:
            return self.latest[earlier_count - 1].revision
        return max((block.revision for block in self.blocks if block.at_ms < at_ms), default=0)

    def backwards(
        self, service: ServiceName, before: Revision, instance_id: InstanceId = ""
    ) -> Iterator[EntryChanges]:
        """Yield the entries before a revision, newest first.

        The history may be modified during the iteration. If ``service`` or ``instance_id`` is not
        empty, the changes of other services or instances may be omitted.
        """
        # In a row, the id directly follows the service.
        part = b"".join(pack(name) for name in (service, instance_id) if name)
        blocks = list(self.blocks)
        checksum = _checksums([service]) if service else b""  # Every block contains b"".
        yield from (entry for entry in self.latest[::-1] if entry.revision < before)

        # Start with the first block that reaches ``before``, which may also have earlier entries.
        newest = bisect_left(blocks, before, key=attrgetter("revision"))
        for block in reversed(blocks[: newest + 1]):
            if checksum not in block.services:
                continue
            if part:
                entries = _entries_mentioning(zstd.decompress(block.entries), [part])
            else:
                entries = reversed(_decompress(block.entries))
            yield from (entry for entry in entries if entry.revision < before)

    def last_rows(
        self, keys: dict[ServiceName, set[bytes]], before: Revision
    ) -> Iterator[dict[bytes, Row]]:
        """Find the last row of some instances before a revision.

        ``keys`` has the ``key_of`` each instance, by service. This yields the rows that it finds in
        each block, even if there are none, so that the caller can pause. The history may be
        modified during the iteration.
        """
        blocks = list(self.blocks)
        missing = {service: set(of_service) for service, of_service in keys.items()}
        checksums = {service: _checksums([service]) for service in keys}
        yield _take_last_rows(reversed(self.latest), missing, before)

        newest = bisect_left(blocks, before, key=attrgetter("revision"))
        for block in reversed(blocks[: newest + 1]):
            if not missing:
                return
            wanted = [missing[name] for name in missing if checksums[name] in block.services]
            entries = _entries_with_keys(wanted, block) if wanted else ()
            yield _take_last_rows(entries, missing, before)

    def blocks_after(self, revision: Revision, service: ServiceName = "") -> list[Block]:
        """Return the blocks that may have changes after a revision, for one service or for all."""
        checksum = _checksums([service]) if service else b""  # Every block contains b"".
        later = takewhile(lambda block: block.revision > revision, reversed(self.blocks))
        newest_first = [block for block in later if checksum in block.services]
        return newest_first[::-1]


def _entries(blocks: list[Block], latest: list[EntryChanges]) -> Iterator[EntryChanges]:
    for block in blocks:
        yield from _decompress(block.entries)
    yield from latest


# Cache recent blocks. When a node fails, its watch clients all reconnect at the same time and read
# the same blocks.
@lru_cache(8)
def _decompress(entries: bytes) -> list[EntryChanges]:
    return _decode_entries(zstd.decompress(entries))


def _entries_with_keys(keys: list[set[bytes]], block: Block) -> Iterable[EntryChanges]:
    """Return at least the changes of some instances in a block, newest first."""
    packed = zstd.decompress(block.entries)
    if sum(map(len, keys)) > _SEARCHED_MAX:
        return reversed(_decode_entries(packed))
    return _entries_mentioning(packed, [key for of_service in keys for key in of_service])


def _take_last_rows(
    newest_first: Iterable[EntryChanges], missing: dict[ServiceName, set[bytes]], before: Revision
) -> dict[bytes, Row]:
    """Return the last rows before a revision by key, and remove their keys from ``missing``."""
    found = dict[bytes, Row]()
    for entry in newest_first:
        if entry.revision >= before:
            continue
        for service, _, _, row in reversed(entry.changes):
            if service in missing and (key := key_of(row)) in missing[service]:
                found[key] = row
                missing[service].remove(key)
                if not missing[service]:
                    del missing[service]
    return found


def _entries_mentioning(packed: bytes, parts: list[bytes]) -> Iterator[EntryChanges]:
    """Yield the entries of a decompressed block, newest first, with the changes that have a part.

    To save time, only changes whose raw bytes contain one of ``parts`` are decoded. If there is
    none, the oldest entry is yielded without changes, so that the caller can pause or stop.
    """
    for entry in _items_with(parts, packed) or _split_array(packed)[:1]:
        revision, at_ms, wall_ms, changes = _split_entry(entry)
        mentioning = list(map(_decode_change, _items_with(parts, bytes(changes))))
        # ``_items_with`` goes backward, so restore the order of the changes within the entry.
        yield EntryChanges(revision, at_ms, wall_ms, mentioning[::-1])


def _items_with(parts: list[bytes], packed: bytes) -> list[msgspec.Raw]:
    """Return the items of a MessagePack array whose bytes contain a part, last item first."""
    if not (parts := [part for part in parts if part in packed]):
        return []
    items = _split_array(packed)
    header_size = len(packed) - sum(map(len, items))
    starts = list(accumulate(map(len, items), initial=header_size))

    indexes = set[int]()
    for part in parts:
        # Search backward. After each match, continue before the item that contains it.
        end = len(packed)
        while (position := packed.rfind(part, header_size, end)) >= 0:
            index = bisect_right(starts, position) - 1
            indexes.add(index)
            end = starts[index]
    return [items[index] for index in sorted(indexes, reverse=True)]


def _checksums(services: Iterable[ServiceName]) -> bytes:
    """Return the CRC-32 checksums of the names, concatenated as 4 bytes each."""
    numbers = list(map(crc32, map(str.encode, services)))
    return struct.pack(f"<{len(numbers)}I", *numbers)
