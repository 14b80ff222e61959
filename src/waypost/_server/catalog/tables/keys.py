"""The sorted key-value table, with tombstones for deleted keys.

Each key has its own revision. The revision of a prefix is that of the latest change under it,
including deletions. A deletion is therefore remembered as a tombstone with the key and its
revision.

As in Consul, a prefix without keys has the revision of the latest change to any key. Otherwise, a
client that polls several prefixes in turn would block on an empty one while another one changes.

The revision of a prefix must never decrease, even when tombstones are removed:

- Deleting a whole prefix creates one tombstone, which replaces all tombstones under it.
- The number of tombstones is bounded. When old tombstones are dropped, ``forgotten`` becomes a
  lower bound for the revision of every prefix.

Pairs are stored in sorted chunks, so a change costs a binary search and a move within one chunk.
Python sorts strings by code point, which equals UTF-8 byte order (Unicode 15, section 3.9, D92).
The chunk boundaries are not part of the replicated state.

Invariants: no chunk is empty, ``size`` covers all pairs, and ``_held`` contains exactly the locked
keys.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Iterator
from itertools import chain, islice, starmap
from operator import attrgetter
from typing import Final

import msgspec

from waypost._server.indexes import discard_from
from waypost.model import Revision

PAIR_BYTES: Final = 256  # The approximate memory overhead of a pair, beyond its key and value.

# The flags of a key that a lock has created. Consul's Go client refuses to lock any other key.
LOCK_FLAGS: Final = 0x2DDCCBC058A50C18

# The maximum number of tombstones, which record deleted keys. Computing the revision of a prefix
# scans the tombstones, so the limit keeps that scan short.
TOMBSTONES_MAX: Final = 4_096

# When there are too many tombstones, the oldest 1/64 of them are dropped together, which amortizes
# the cost of finding the oldest.
_FORGOTTEN_SHARE: Final = 64

# The maximum number of key-value pairs in a chunk. Larger chunks are split in half, so that
# inserting into a chunk and copying a chunk stay cheap.
_CHUNK_MAX: Final = 1_024

_key_of = attrgetter("key")
_revision_of = attrgetter("revision")


class Pair(msgspec.Struct, frozen=True, array_like=True, gc=False):
    key: str
    value: bytes
    flags: int

    # Each lock of Consul's API adds 1. A native lock sets it to its fencing token.
    lock_index: int

    holder: str  # The id of the lock session that holds the key, or "" if it is not locked.
    created: Revision
    revision: Revision

    @property
    def is_only_lock(self) -> bool:
        """Whether a lock has created the key, and nobody has given it a value."""
        return self.flags == LOCK_FLAGS and not self.value


class KeyTable:
    def __init__(self) -> None:
        # The revision of the latest change to any key, including deletions.
        self.revision: Revision = 0

        # The revision of the latest deletion whose tombstone was dropped.
        self.forgotten: Revision = 0

        self.size = 0  # The total size in bytes of all keys and values, plus the overhead per pair.

        # True while a snapshot is reading this table. During that time, a chunk must be copied
        # before it is modified.
        self.is_read = False

        self._by_key: dict[str, Pair] = {}

        # The lower bound of each chunk's keys. After a deletion, that key may no longer exist.
        self._starts: list[str] = []

        self._chunks: list[list[Pair]] = []

        # The highest revision in each chunk, or 0 if a change has made it unknown.
        self._latest: list[Revision] = []

        self._held: dict[str, dict[str, None]] = {}  # The locked keys, by their lock session's id.

        # The tombstones of deleted keys and prefixes, oldest first.
        self._tombstones: dict[str, Revision] = {}

        # The keys of `_tombstones` in sorted order, for searches by prefix.
        self._tombstone_keys: list[str] = []

    def __len__(self) -> int:
        return len(self._by_key)

    def find(self, key: str) -> Pair | None:
        return self._by_key.get(key)

    def under(self, prefix: str) -> Iterator[Pair]:
        """Iterate over the pairs under a prefix, in key order."""
        return chain.from_iterable(self.chunks_under(prefix))

    def chunks_under(self, prefix: str, after: str = "") -> Iterable[list[Pair]]:
        """Return the pairs under a prefix in short lists, which later changes do not affect.

        The keys up to and including ``after`` are left out.
        """
        ranges = self._ranges_under(prefix, after)
        return [self._chunks[number][low:high] for number, low, high in ranges]

    def _ranges_under(self, prefix: str, after: str = "") -> Iterator[tuple[int, int, int]]:
        """Yield the number of each chunk that may have matching keys, and their slice."""
        for number in range(self._first_chunk_for(max(prefix, after)), len(self._chunks)):
            chunk = self._chunks[number]
            low, high = _range_under(chunk, prefix)
            if after:
                low = bisect_right(chunk, after, low, high, key=_key_of)
            yield number, low, high
            if high < len(chunk):  # A key beyond the prefix follows, so no later chunk matches.
                break

    def namespaces(self, start: str = "") -> Iterator[str]:
        """Yield the namespaces that have keys from ``start`` onward, in key order.

        "" stands for no namespace. The table may change during the iteration.
        """
        while (key := self._first_key_from(start)) is not None:
            namespace = key.partition("/")[0]
            yield namespace
            # "0" is the character after "/", so this skips the rest of the namespace.
            start = f"{namespace}0"

    def _first_key_from(self, start: str) -> str | None:
        number = self._first_chunk_for(start)
        for chunk in self._chunks[number : number + 2]:
            at = bisect_left(chunk, start, key=_key_of)
            if at < len(chunk):
                return chunk[at].key
        return None

    def held_by(self, holder: str) -> list[str]:
        """Return the sorted keys that a lock session holds."""
        return sorted(self._held.get(holder, ()))

    def revision_under(self, prefix: str) -> Revision:
        """Return the revision of the latest change under a prefix."""
        if not prefix:
            return self.revision
        latest = max(starmap(self._latest_in, self._ranges_under(prefix)), default=0)
        if not latest:  # The prefix has no keys.
            return self.revision
        return max(latest, self._latest_tombstone_under(prefix), self.forgotten)

    def _latest_in(self, number: int, low: int, high: int) -> Revision:
        chunk = self._chunks[number]
        if high - low < len(chunk):
            return max(map(_revision_of, chunk[low:high]), default=0)
        if not self._latest[number]:
            self._latest[number] = max(map(_revision_of, chunk))
        return self._latest[number]

    def has_changed_under(self, prefix: str, revision: Revision) -> bool:
        """Return True if any key under a prefix may have changed after the given revision."""
        return self.revision > revision and self.revision_under(prefix) > revision

    def nearest(self, prefix: str) -> str:
        """Return the longest leading part of ``prefix`` that is a prefix of an existing key."""
        # In sorted order, the key with the longest common prefix is directly before or after
        # ``prefix``. The one after it may be the first key of the next chunk.
        number = self._first_chunk_for(prefix)
        neighbors = [chunk[0] for chunk in self._chunks[number : number + 2]]
        if number < len(self._chunks):
            chunk = self._chunks[number]
            at = bisect_left(chunk, prefix, key=_key_of)
            neighbors += chunk[max(0, at - 1) : at + 1]
        return max((_common_prefix(prefix, pair.key) for pair in neighbors), default="")

    def _first_chunk_for(self, prefix: str) -> int:
        """Return the number of the first chunk that can have keys under a prefix."""
        return max(0, bisect_right(self._starts, prefix) - 1)

    def _latest_tombstone_under(self, prefix: str) -> Revision:
        """Return the revision of the latest tombstone under a prefix, or 0 if there is none."""
        keys = self._tombstone_keys[self._tombstones_under(prefix)]
        return max(map(self._tombstones.__getitem__, keys), default=0)

    def _tombstones_under(self, prefix: str) -> slice:
        keys = self._tombstone_keys
        low = bisect_left(keys, prefix)
        return slice(low, bisect_left(keys, True, low, key=lambda key: not key.startswith(prefix)))

    # Modification

    def put(self, pair: Pair) -> None:
        """Add a pair, replacing any pair with the same key."""
        self.revision = pair.revision
        key = pair.key
        self.size += _size(pair)

        number = bisect_right(self._starts, key) - 1
        if number < 0:  # The key precedes all chunks, so it extends the first one.
            if not self._chunks:
                self._chunks.append([])
                self._starts.append(key)
                self._latest.append(0)
            number = 0
            self._starts[0] = key

        chunk = self._writable_chunk(number)
        at = bisect_left(chunk, key, key=_key_of)
        if at < len(chunk) and chunk[at].key == key:
            self._unindex(chunk[at])
            chunk[at] = pair
        else:
            chunk.insert(at, pair)

        self._by_key[key] = pair
        if pair.holder:
            self._held.setdefault(pair.holder, {})[key] = None

        if len(chunk) > _CHUNK_MAX:
            half = len(chunk) // 2
            self._chunks[number : number + 1] = [chunk[:half], chunk[half:]]
            self._starts.insert(number + 1, chunk[half].key)
            self._latest.insert(number + 1, 0)

    def drop(self, key: str, revision: Revision) -> None:
        if self.find(key) is not None:
            self._remove_key(key)
            self.revision = revision
            self._add_tombstone(key, revision)

    def drop_under(self, prefix: str, revision: Revision) -> list[str]:
        """Delete all keys that start with ``prefix``, and return them."""
        removed = self._remove_under(prefix)
        if not removed:
            return []

        self.revision = revision
        self._drop_tombstones_under(prefix)
        if prefix:
            self._add_tombstone(prefix, revision)
        else:  # All keys were deleted, which affects every prefix.
            self.forgotten = revision
        return [pair.key for pair in removed]

    def _drop_tombstones_under(self, prefix: str) -> None:
        under = self._tombstones_under(prefix)
        for key in self._tombstone_keys[under]:
            del self._tombstones[key]
        del self._tombstone_keys[under]

    def _remove_under(self, prefix: str) -> list[Pair]:
        """Remove and return all pairs whose keys start with ``prefix``."""
        chunks = self._chunks
        starts = self._starts
        removed: list[Pair] = []
        number = self._first_chunk_for(prefix)
        while number < len(chunks):
            chunk = chunks[number]
            low, high = _range_under(chunk, prefix)
            removed += chunk[low:high]

            if low == high:  # Nothing in this chunk matches.
                number += 1
            elif rest := chunk[:low] + chunk[high:]:
                chunks[number] = rest
                starts[number] = rest[0].key
                self._latest[number] = 0
                number += 1
            else:  # The whole chunk matches. The next chunk moves up to this number.
                del chunks[number], starts[number], self._latest[number]

            if high < len(chunk):  # A key beyond the prefix follows, so no later chunk matches.
                break

        for pair in removed:
            self._unindex(pair)
        return removed

    def _remove_key(self, key: str) -> None:
        number = bisect_right(self._starts, key) - 1
        chunk = self._writable_chunk(number)
        self._unindex(chunk.pop(bisect_left(chunk, key, key=_key_of)))
        if not chunk:
            del self._chunks[number], self._starts[number], self._latest[number]

    def _writable_chunk(self, number: int) -> list[Pair]:
        """Return a chunk for modification, copying it first if a snapshot is in progress."""
        self._latest[number] = 0
        if self.is_read:
            self._chunks[number] = self._chunks[number].copy()
        return self._chunks[number]

    def _unindex(self, pair: Pair) -> None:
        """Remove a pair from ``size`` and the indexes. The caller updates its chunk."""
        self.size -= _size(pair)
        del self._by_key[pair.key]
        if pair.holder:
            discard_from(self._held, pair.holder, pair.key)

    def _add_tombstone(self, key: str, revision: Revision) -> None:
        """Record a deletion as the newest tombstone, and enforce ``TOMBSTONES_MAX``."""
        is_new = self._tombstones.pop(key, None) is None
        if is_new:
            insort(self._tombstone_keys, key)
        self._tombstones[key] = revision
        if len(self._tombstones) > TOMBSTONES_MAX:
            for oldest in list(islice(self._tombstones, TOMBSTONES_MAX // _FORGOTTEN_SHARE)):
                self.forgotten = self._tombstones.pop(oldest)
                del self._tombstone_keys[bisect_left(self._tombstone_keys, oldest)]

    # Snapshot support (see ``snapshot_format``)

    def chunks(self) -> list[list[Pair]]:
        """Return the current chunks, which will not be modified while ``is_read`` is True."""
        return self._chunks.copy()

    def tombstones(self) -> list[tuple[str, Revision]]:
        """Return a copy of the tombstones, oldest first."""
        return list(self._tombstones.items())

    def restore_tombstones(self, tombstones: list[tuple[str, Revision]]) -> None:
        self._tombstones.update(tombstones)
        for key, _ in tombstones:
            insort(self._tombstone_keys, key)

    def restore_pair(self, pair: Pair) -> None:
        """Restore a pair from a snapshot without changing the table's revision."""
        latest = self.revision
        self.put(pair)
        self.revision = latest


def _range_under(chunk: list[Pair], prefix: str) -> tuple[int, int]:
    """Return the start and the end of the slice of a chunk whose keys start with ``prefix``."""
    low = bisect_left(chunk, prefix, key=_key_of)
    if chunk[-1].key.startswith(prefix):
        return low, len(chunk)
    # From ``low`` on, the matching keys come first, so a binary search finds the first other key.
    # The key function gives False for matching keys and True for the rest.
    high = bisect_left(chunk, True, low, key=lambda pair: not pair.key.startswith(prefix))
    return low, high


def _common_prefix(one: str, other: str) -> str:
    size = 0
    size_max = min(len(one), len(other))
    while size < size_max and one[size] == other[size]:
        size += 1
    return one[:size]


def _size(pair: Pair) -> int:
    key = pair.key
    key_bytes = len(key) if key.isascii() else len(key.encode())
    return key_bytes + len(pair.value) + PAIR_BYTES
