"""The agent's cache, which has the latest response to each read and is limited in size.

The space is divided fairly. Each entry counts toward an *account*, which is an identity or a client
address, and a *tenant* is a group of accounts (see ``tenants``). A full cache evicts in this order:

1. The *abandoned* entries, which cannot be refreshed and have not been requested for an hour.
2. The responses to made-up names, such as "not found", of the clients without a token.
3. The entries of the largest tenant, by their ``Rank`` and then the least recently used first.

A tenant that reads many names therefore displaces only its own entries. This protects the other
tenants, which could not fetch their entries again during an outage.
"""

import time
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Iterable, Iterator
from itertools import takewhile
from pathlib import Path
from typing import Final

from waypost._compat.agent.cache_entry import DNS_TOKEN_KEY, Entry, Key, Rank
from waypost._compat.agent.cache_file import CacheFile, Origin
from waypost._server.tenants import account_at, tenant_of

BYTES_MAX: Final = 10 << 20
"""The size of the cache, which fits the health entries of about 6,000 instances."""
ABANDONED_S: Final = 3_600.0
"""The time without a request after which an entry that cannot be refreshed is abandoned.

A client that logs in regularly leaves such entries behind with each of its tokens.
"""
_FREED_SHARE: Final = 64
"""An eviction frees 1/64 of the space, so that few insertions have to scan all entries."""
_WITHOUT_TOKEN: Final = tenant_of(account_at(""))
"""The tenant to which all clients without a token belong."""


class Cache:
    def __init__(self, data_dir: Path | None) -> None:
        """Load the cache from ``data_dir``, or keep it in memory if that is None."""
        self.tokens: dict[bytes, str] = {}
        """The token for each ``Entry.token_key``, which refreshes need. Tokens are never saved."""
        self._entries: dict[Key, Entry] = {}
        """The entries, least recently used first."""
        self._entry_counts = Counter[bytes]()
        """The number of entries for each token. A token is forgotten with its last entry."""
        self._eviction = _EvictionOrder()
        self._file = CacheFile(data_dir)

        saved = self._file.load(bytes_max=2 * BYTES_MAX)
        self.origin = None if saved is None else saved.origin
        """The namespace for which the entries were fetched, or None if it is not known yet."""
        if saved is not None:
            for entry in saved.entries:
                self.put(entry)
        self._file.is_outdated = False

    def __iter__(self) -> Iterator[Entry]:
        return iter(list(self._entries.values()))

    def __len__(self) -> int:
        return len(self._entries)

    def entries_for(self, token_key: bytes) -> list[Entry]:
        if token_key not in self._entry_counts:
            return []
        return [entry for entry in self._entries.values() if entry.token_key == token_key]

    def can_refresh(self, entry: Entry) -> bool:
        """Return True if the entry has a request, and the token for that request is known."""
        has_token = entry.uses_default_token or entry.token_key in self.tokens
        return bool(entry.request) and (has_token or entry.token_key == DNS_TOKEN_KEY)

    def get(self, key: Key) -> Entry | None:
        return self._entries.get(key)

    def use(self, key: Key) -> Entry | None:
        """Return an entry, and record that a client has requested it."""
        if (entry := self._entries.pop(key, None)) is not None:
            self._entries[key] = entry
            entry.used_s = time.monotonic()
            self._eviction.mark_used(entry)
        return entry

    def put(self, entry: Entry) -> None:
        """Store an entry, unless it is too large. A replacement does not count as a use."""
        if entry.size > BYTES_MAX // 2:
            self.drop(entry.key)
            return

        before = self._entries.get(entry.key)
        self._entries[entry.key] = entry
        if before is None:
            self._entry_counts[entry.token_key] += 1
            self._eviction.add(entry)
        else:
            entry.used_s = before.used_s
            self._eviction.replace(before, entry)

        if entry.is_saved and _needs_saving(entry, before):
            self._file.is_outdated = True
        if self._eviction.total_bytes > BYTES_MAX:
            self._evict_down_to(BYTES_MAX - BYTES_MAX // _FREED_SHARE)

    def _evict_down_to(self, target_bytes: int) -> None:
        for entry in self._abandoned_entries():
            if self._eviction.total_bytes <= target_bytes:
                return
            self.drop(entry.key)

        while self._eviction.total_bytes > target_bytes:
            self.drop(self._eviction.least_valuable())

    def _abandoned_entries(self) -> list[Entry]:
        used_before_s = time.monotonic() - ABANDONED_S
        unused = takewhile(lambda entry: entry.used_s < used_before_s, self._entries.values())
        return [entry for entry in unused if not self.can_refresh(entry)]

    def drop(self, key: Key) -> None:
        entry = self._entries.pop(key, None)
        if entry is None:
            return

        self._eviction.remove(entry)
        if entry.is_saved:
            self._file.is_outdated = True

        self._entry_counts[entry.token_key] -= 1
        if not self._entry_counts[entry.token_key]:
            del self._entry_counts[entry.token_key]
            self.tokens.pop(entry.token_key, None)

    def revoke(self, entries: Iterable[Entry]) -> None:
        """Drop entries that clients may no longer read. The next ``save`` updates the file."""
        for entry in entries:
            self.drop(entry.key)
            if entry.is_saved:
                self._file.has_revoked_entries = True

    def revoke_all(self) -> None:
        self.revoke(list(self._entries.values()))

    def set_origin(self, origin: Origin) -> None:
        """Record the origin of the entries from now on, and drop those of another namespace."""
        if self.origin is not None and self.origin.namespace != origin.namespace:
            self.revoke_all()
        if self._entries and self.origin != origin:
            self._file.is_outdated = True
        self.origin = origin

    async def save(self, *, is_last: bool = False) -> None:
        """Write the changed cache to its file if the rate allows it. Only log a failure."""
        await self._file.wait_for_write()
        if self._file.needs_write(is_last=is_last):
            entries = [entry for entry in self._entries.values() if entry.is_saved]
            await self._file.write(entries, self.origin)


class _EvictionOrder:
    """Tracks the size and use of the entries, to choose the next one that a full cache evicts."""

    def __init__(self) -> None:
        self._bytes_by_tenant = Counter[str]()
        self._queues = defaultdict[tuple[str, Rank], OrderedDict[Key, None]](OrderedDict)
        """The keys for each tenant and rank, least recently used first. No queue is empty."""

    @property
    def total_bytes(self) -> int:
        return self._bytes_by_tenant.total()

    def least_valuable(self) -> Key:
        """Return the key of the entry to evict next. There must be at least one entry."""
        queue = self._queues.get((_WITHOUT_TOKEN, Rank.DISPOSABLE))
        if not queue:
            sizes = self._bytes_by_tenant
            largest_tenant = max(sizes, key=lambda tenant: sizes[tenant])
            lowest_rank = min(rank for rank in Rank if (largest_tenant, rank) in self._queues)
            queue = self._queues[largest_tenant, lowest_rank]
        return next(iter(queue))

    def mark_used(self, entry: Entry) -> None:
        self._queues[_tenant_and_rank(entry)].move_to_end(entry.key)

    def add(self, entry: Entry) -> None:
        self._queues[_tenant_and_rank(entry)][entry.key] = None
        self._bytes_by_tenant[tenant_of(entry.account)] += entry.size

    def replace(self, old: Entry, new: Entry) -> None:
        """Replace an entry. Its key keeps its place, unless the tenant or the rank has changed."""
        self.add(new)
        self._subtract_size(old)
        if _tenant_and_rank(old) != _tenant_and_rank(new):
            self._dequeue(old)

    def remove(self, entry: Entry) -> None:
        self._subtract_size(entry)
        self._dequeue(entry)

    def _subtract_size(self, entry: Entry) -> None:
        tenant = tenant_of(entry.account)
        self._bytes_by_tenant[tenant] -= entry.size
        if not self._bytes_by_tenant[tenant]:
            del self._bytes_by_tenant[tenant]

    def _dequeue(self, entry: Entry) -> None:
        tenant_and_rank = _tenant_and_rank(entry)
        queue = self._queues[tenant_and_rank]
        del queue[entry.key]
        if not queue:
            del self._queues[tenant_and_rank]


def _tenant_and_rank(entry: Entry) -> tuple[str, Rank]:
    return tenant_of(entry.account), entry.rank


def _needs_saving(entry: Entry, before: Entry | None) -> bool:
    """Return True if an entry differs enough from the one that it replaces to cause a write."""
    if before is None or not before.is_saved or before.cluster != entry.cluster:
        return True
    # An entry without a request may be a reply from an upstream DNS server. Such replies differ
    # every time, so a new body is no reason to write the file.
    return bool(entry.request) and before.body != entry.body
