"""The agent's cache, which has the latest response to each read and is limited in size.

The space is divided fairly. A full cache evicts in this order:

1. The abandoned entries, which cannot be refreshed and have not been requested for an hour.
2. The responses to made-up names, such as "not found", of the clients without a token.
3. The entries of the largest tenant, by their ``Rank`` and then the least recently used first.

A tenant that reads many names therefore displaces only its own entries. This protects the other
tenants, which could not fetch their entries again during an outage.

Each token has its own entries. Say that a client with the token T reads ``/v1/health/service/web``.
The response is stored under the key ``(sha256(T), b"/v1/health/service/web")``, so only a client
with T can get it.

The cache is saved in the data directory, and loaded at the next start. The file is a checksum
followed by MessagePack. It has the hashes of tokens, but no tokens. The agent can work without the
file, so a damaged one is ignored, and a failed write is only logged.
"""

import asyncio
import contextlib
import enum
import logging
import time
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Iterable, Iterator
from itertools import takewhile
from pathlib import Path
from typing import Final
from zlib import crc32

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._base.os.cache_files import open_cache_file
from waypost._server.api.http_server.responses import Headers
from waypost._server.indexes import add_count, discard_from
from waypost._server.pki.private_files import replace_private
from waypost._server.tenants import account_at, tenant_of

# The `token_key` of all DNS answers, because DNS clients have no tokens.
DNS_TOKEN_KEY: Final = b"dns"

# The `token_key` of the responses for the token that the agent lends to clients without one. It is
# no hash, so that the entries are still found if that token is replaced during an outage.
DEFAULT_TOKEN_KEY: Final = b"default"

# The prefix of the subjects of xDS entries. The subjects of the Consul API start with a slash.
XDS_SUBJECT: Final = b"xds "

# The approximate memory that an entry uses in addition to its subject and body.
_ENTRY_BYTES: Final = 1_024

Key = tuple[bytes, bytes]  # The `token_key` and the `subject` of an entry.

log = logging.getLogger("waypost.agent")

FILE: Final = "cache"

# The limit on the rate of writes to the file, so that a large cache does not keep a disk busy.
WRITE_BYTES_PER_S: Final = 256 << 10

_CHECKSUM_BYTES: Final = 4

# The maximum size of the cache, which fits the health entries of about 6,000 instances.
BYTES_MAX: Final = 10 << 20

# The time without a request after which an entry that cannot be refreshed is abandoned. A client
# that logs in regularly leaves such entries behind with each of its tokens.
ABANDONED_S: Final = 3_600.0

# An eviction frees 1/64 of the space, so that few insertions have to scan all entries.
_FREED_SHARE: Final = 64

_WITHOUT_TOKEN: Final = tenant_of(account_at(""))  # The tenant of all clients without a token.


class Rank(enum.IntEnum):
    """How valuable an entry is. A full cache evicts a tenant's entries of the lowest rank first."""

    DISPOSABLE = 0  # A response that any made-up name yields, such as "not found".
    MINOR = 1  # A response that is not a lookup, such as the value of a KV key.
    LOOKUP = 2

    # A lookup through DNS. DNS clients cannot send a token, so they share a tenant with all
    # anonymous HTTP clients. This rank keeps those clients from displacing the DNS answers.
    DNS_LOOKUP = 3


class Entry(msgspec.Struct, kw_only=True, gc=False):
    """A response from a node. The encoded names of the fields are the format of the cache file."""

    # The hash of the request's token, `DEFAULT_TOKEN_KEY` or `DNS_TOKEN_KEY`.
    token_key: bytes = msgspec.field(name="owner")
    account: str = ""  # The identity or client address whose share of the cache the entry uses.
    subject: bytes  # What was read, such as a path or a DNS question.

    # The response
    body: bytes
    status: int = 0
    headers: Headers = []
    cluster: str  # The id of the registry that responded.
    revision: int

    # How the entry is treated
    request: bytes = b""  # The request that refreshes the entry, or b"" if it is not refreshed.
    uses_default_token: bool = False
    is_minor: bool = False  # True if the entry is not a lookup (see `Rank.MINOR`).

    # True if any made-up name yields such a response (see `Rank.DISPOSABLE`).
    is_disposable: bool = False

    # True if the entry is written to the file, and False if it stays in memory.
    is_saved: bool = True

    # The positions of the response's services in the array of change counters, which the node sends
    # the agent each second. When a service changes, its counter advances.
    counters: tuple[int, ...] = ()

    # The values of the entry's `counters` before the request was sent, or b"" to force a refresh.
    # The entry is outdated once the current values differ from these.
    stamp: bytes = b""

    fetched_s: float = msgspec.field(default_factory=time.monotonic)
    used_s: float = msgspec.field(default_factory=time.monotonic)
    # The time of the latest refresh or attempt at one, or 0 if that is `fetched_s`.
    attempted_s: float = 0.0

    @property
    def key(self) -> Key:
        return self.token_key, self.subject

    @property
    def tenant(self) -> str:
        return tenant_of(self.account)

    @property
    def is_lookup(self) -> bool:
        return not self.is_minor

    @property
    def rank(self) -> Rank:
        if self.is_disposable:
            return Rank.DISPOSABLE
        if self.is_minor:
            return Rank.MINOR
        return Rank.DNS_LOOKUP if self.token_key == DNS_TOKEN_KEY else Rank.LOOKUP

    @property
    def checked_s(self) -> float:
        """The time at which the entry was last fetched, or a refresh was attempted."""
        return self.attempted_s or self.fetched_s

    @property
    def size(self) -> int:
        return _ENTRY_BYTES + len(self.subject) + len(self.request) + len(self.body)


class Origin(msgspec.Struct, frozen=True):
    """The agent's namespace when the entries were fetched, and where that namespace came from."""

    namespace: str
    token_hash: bytes | None  # Of the agent's token, or None if the namespace was configured.


class SavedCache(msgspec.Struct):
    wall_s: float
    monotonic_s: float
    entries: list[Entry]
    origin: Origin | None = None


class CacheFile:
    """The file of one cache. Without a data directory, nothing is loaded or saved."""

    def __init__(self, data_dir: Path | None) -> None:
        # Whether the cache has a change that the file lacks. The cache sets this.
        self.is_outdated = False
        # Whether the file has entries that clients may no longer read. The cache sets this.
        self.has_revoked_entries = False
        self._path = None if data_dir is None else data_dir / FILE
        self._next_write_s = 0.0
        self._writing: asyncio.Future[None] | None = None

        # Whether the latest write failed, so that another failure is not logged.
        self._has_failed = False

    def load(self, bytes_max: int) -> SavedCache | None:
        """Return the content of the file, or None if it is missing, damaged or too large."""
        file = self._path
        if file is None:
            return None

        # An interrupted write leaves a temporary file whose suffix has eight hexadecimal digits.
        with contextlib.suppress(OSError):
            for unfinished in file.parent.glob(f"{FILE}.{'[0-9a-f]' * 8}"):
                unfinished.unlink()

        try:
            with open_cache_file(file) as stream:
                checksum = stream.read(_CHECKSUM_BYTES)
                content = stream.read(bytes_max)
            if crc32(content).to_bytes(_CHECKSUM_BYTES) != checksum:
                raise msgspec.DecodeError("wrong checksum")
            saved = msgspec.msgpack.decode(content, type=SavedCache)
        except FileNotFoundError:
            return None
        except (OSError, *UNDECODABLE) as error:
            log.warning(
                "The agent starts with an empty cache, because %s is unusable (%s).", file, error
            )
            return None

        _convert_times(saved)
        return saved

    async def save(self, cache: Cache, *, is_last: bool) -> None:
        """Replace an outdated file in a thread, if that is urgent or within the rate limit."""
        if self._writing is not None:  # A write continues even if its caller is canceled.
            await asyncio.wait([self._writing])

        now_s = time.monotonic()
        is_urgent = is_last or self.has_revoked_entries
        is_due = is_urgent or now_s >= self._next_write_s
        if self._path is None or not self.is_outdated or not is_due:
            return

        entries = [entry for entry in cache if entry.is_saved]
        content = msgspec.msgpack.encode(SavedCache(time.time(), now_s, entries, cache.origin))
        self.is_outdated = False
        self._next_write_s = now_s + len(content) / WRITE_BYTES_PER_S

        has_revoked = self.has_revoked_entries
        self.has_revoked_entries = False
        self._writing = asyncio.get_running_loop().run_in_executor(
            None, self._replace, self._path, content, has_revoked
        )
        await asyncio.wait([self._writing])

    def _replace(self, file: Path, content: bytes, has_revoked: bool) -> None:
        try:
            replace_private(file, crc32(content).to_bytes(_CHECKSUM_BYTES) + content)
        except OSError as error:
            if not self._has_failed:
                log.warning("The agent cannot save its cache (%s). Repair its --data-dir.", error)
            self._has_failed = True
            self.is_outdated = True
            # An outdated file is better than none, unless it still has revoked entries.
            if has_revoked:
                with contextlib.suppress(OSError):
                    file.unlink()
        else:
            self._has_failed = False


def _convert_times(saved: SavedCache) -> None:
    """Convert the times of loaded entries to this process's clock, and force their refresh."""
    # Adding ``shift_s`` converts a time as if the file had been saved just now. The downtime makes
    # the responses older. It is not applied to ``used_s``, because it comes from the wall clock,
    # which may be wrong and must not make an entry look unused.
    shift_s = time.monotonic() - saved.monotonic_s
    downtime_s = max(0, time.time() - saved.wall_s)
    for entry in saved.entries:
        entry.fetched_s += shift_s - downtime_s
        entry.used_s += shift_s
        entry.stamp = b""
        entry.attempted_s = 0.0


class Cache:
    def __init__(self, data_dir: Path | None) -> None:
        """Load the cache from ``data_dir``, or keep it in memory if that is None."""
        # The token for each `Entry.token_key`, which refreshes need. Tokens are never saved.
        self.tokens: dict[bytes, str] = {}
        self._entries: dict[Key, Entry] = {}  # The entries, least recently used first.

        # The number of entries for each token. A token is forgotten with its last entry.
        self._entry_counts = Counter[bytes]()

        self._eviction = _EvictionOrder()
        self._file = CacheFile(data_dir)

        saved = self._file.load(bytes_max=2 * BYTES_MAX)
        # The namespace for which the entries were fetched, or None if it is not known yet.
        self.origin = None if saved is None else saved.origin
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

        add_count(self._entry_counts, entry.token_key, -1)
        if entry.token_key not in self._entry_counts:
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
        await self._file.save(self, is_last=is_last)


class _EvictionOrder:
    """Tracks the size and use of the entries, to choose the next one that a full cache evicts."""

    def __init__(self) -> None:
        self._bytes_by_tenant = Counter[str]()
        # The keys for each tenant and rank, least recently used first. No queue is empty.
        self._queues = defaultdict[tuple[str, Rank], OrderedDict[Key, None]](OrderedDict)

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
        self._queues[entry.tenant, entry.rank].move_to_end(entry.key)

    def add(self, entry: Entry) -> None:
        self._queues[entry.tenant, entry.rank][entry.key] = None
        self._bytes_by_tenant[entry.tenant] += entry.size

    def replace(self, old: Entry, new: Entry) -> None:
        """Replace an entry. Its key keeps its place, unless the tenant or the rank has changed."""
        self.add(new)
        add_count(self._bytes_by_tenant, old.tenant, -old.size)
        if (old.tenant, old.rank) != (new.tenant, new.rank):
            discard_from(self._queues, (old.tenant, old.rank), old.key)

    def remove(self, entry: Entry) -> None:
        add_count(self._bytes_by_tenant, entry.tenant, -entry.size)
        discard_from(self._queues, (entry.tenant, entry.rank), entry.key)


def _needs_saving(entry: Entry, before: Entry | None) -> bool:
    """Return True if an entry differs enough from the one that it replaces to cause a write."""
    if before is None or not before.is_saved or before.cluster != entry.cluster:
        return True
    # An entry without a request may be a reply from an upstream DNS server. Such replies differ
    # every time, so a new body is no reason to write the file.
    return bool(entry.request) and before.body != entry.body
