"""The latest response to each read, in memory and in the agent's data directory.

Entries belong to the hash of the token that read them, so the file contains no tokens. The file is
a checksum followed by MessagePack. The agent can work without it, so a damaged file is ignored.

An entry's key consists of its *owner*, which stands for the token, and its *subject*, which says
what was read. A *lookup* is a read that finds services or their instances.

The space is divided fairly. Each entry counts toward an *account*, which is an identity or a client
address, and a *tenant* is a group of accounts (see ``tenants``).

The node's response to each heartbeat includes *change counters*, which advance when services
change. An entry's *stamp* holds the values that its counters had when it was requested. The entry
is outdated once the current values differ from its stamp.
"""

import asyncio
import contextlib
import logging
import time
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Iterable, Iterator
from itertools import takewhile
from pathlib import Path
from typing import Final
from zlib import crc32

import msgspec

from waypost._os.cache_files import open_cache_file
from waypost._server.api.http_server.responses import Headers
from waypost._server.pki.private_files import replace_private
from waypost._server.tenants import account_at, tenant_of

log = logging.getLogger("waypost.agent")

FILE: Final = "cache"
DNS_OWNER: Final = b"dns"
"""The owner of all DNS answers, because DNS clients have no tokens."""
DEFAULT_OWNER: Final = b"default"
"""The owner of the responses for the default token, which can be replaced during an outage."""
XDS_SUBJECT: Final = b"xds "
"""The prefix of the subjects of xDS entries. Those of the Consul API start with a slash."""
BYTES_MAX: Final = 10 << 20
"""The size of the cache, which fits the health entries of about 6,000 instances."""
WRITE_BYTES_PER_S: Final = 256 << 10
"""The limit on the rate of writes to the file, so that a large cache does not keep a disk busy."""
ABANDONED_S: Final = 3_600.0
"""The time without a request after which an entry that cannot be refreshed is abandoned.

A client that logs in regularly leaves such entries behind with each of its tokens.
"""
_ENTRY_BYTES: Final = 1_024
"""The approximate memory that an entry uses in addition to its subject and body."""
_FREED_SHARE: Final = 64
"""An eviction frees 1/64 of the space, so that few insertions have to scan all entries."""
_CHECKSUM_BYTES: Final = 4
_DISPOSABLE: Final = 0
_MINOR: Final = 1
_LOOKUP: Final = 2
_DNS_LOOKUP: Final = 3
_RANKS: Final = (_DISPOSABLE, _MINOR, _LOOKUP, _DNS_LOOKUP)
"""The values of ``Entry.rank``, in the order of eviction."""
_WITHOUT_TOKEN: Final = tenant_of(account_at(""))
"""The tenant to which all clients without a token belong."""

Key = tuple[bytes, bytes]
"""The owner and the subject of an entry."""


class Entry(msgspec.Struct, kw_only=True, gc=False):
    """A response from a node."""

    owner: bytes
    """The hash of the request's token, ``DEFAULT_OWNER`` or ``DNS_OWNER``."""
    account: str = ""
    """The account that the entry counts toward. For DNS, it is the service's owner if possible."""
    subject: bytes
    body: bytes
    status: int = 0
    headers: Headers = []
    cluster: str
    """The id of the registry that responded."""
    revision: int
    request: bytes = b""
    """The request that refreshes the entry, or b"" if the entry is not refreshed."""
    uses_default_token: bool = False
    is_minor: bool = False
    """True if the entry is not a lookup. A tenant loses such entries before its lookups."""
    is_disposable: bool = False
    """True if any made-up name yields such a response. These entries are evicted first."""
    is_saved: bool = True
    """True if the entry is written to the file, and False if it stays in memory."""
    counters: tuple[int, ...] = ()
    """The change counters of the services that the response depends on."""
    stamp: bytes = b""
    """The values of those counters before the request was sent, or b"" to force a refresh."""
    fetched_s: float = msgspec.field(default_factory=time.monotonic)
    used_s: float = msgspec.field(default_factory=time.monotonic)
    attempted_s: float = 0.0
    """The time of the latest refresh or attempt, or 0 if that is ``fetched_s``."""

    @property
    def key(self) -> Key:
        return self.owner, self.subject

    @property
    def is_lookup(self) -> bool:
        return not self.is_minor

    @property
    def rank(self) -> int:
        """The position in the order of eviction. DNS is last, as its clients have no tokens."""
        if self.is_disposable:
            return _DISPOSABLE
        if self.is_minor:
            return _MINOR
        return _DNS_LOOKUP if self.owner == DNS_OWNER else _LOOKUP

    @property
    def group(self) -> tuple[str, int]:
        return tenant_of(self.account), self.rank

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
    token_hash: bytes | None
    """The hash of the agent's token, or None if the namespace was configured."""


class _Saved(msgspec.Struct):
    wall_s: float
    monotonic_s: float
    entries: list[Entry]
    origin: Origin | None = None


class Cache:
    """A bounded set of entries.

    A full cache first drops the abandoned entries, and the disposable ones of clients without a
    token. It then drops the least recently used entry of the lowest rank in the largest tenant, so
    a tenant that reads many names displaces only its own entries. This protects the other tenants,
    which could not fetch their entries again during an outage.
    """

    def __init__(self, data_dir: Path | None) -> None:
        """Load the cache from ``data_dir``, or keep it in memory if that is None."""
        self.tokens: dict[bytes, str] = {}
        """The tokens with which the owners' entries are refreshed. They are never saved."""
        self._file = None if data_dir is None else data_dir / FILE
        self._entries: dict[Key, Entry] = {}
        """The entries, least recently used first."""
        self._groups = defaultdict[tuple[str, int], OrderedDict[Key, None]](OrderedDict)
        """The keys of each tenant and rank, least recently used first."""
        self._sizes = Counter[str]()
        """The bytes of each tenant."""
        self._owners = Counter[bytes]()
        """The number of entries of each owner."""

        self._next_save_s = 0.0
        self._saving: asyncio.Future[None] | None = None
        self._has_failed = False
        """Whether the latest write failed, so that another failure is not logged."""
        self._has_changed = False
        """Whether the file lacks a change."""
        self._has_revoked = False
        """Whether the file has revoked entries, so that the next write ignores the rate limit."""

        saved = None if self._file is None else _load(self._file)
        self.origin = None if saved is None else saved.origin
        """The origin of the entries, or None if it is not known yet."""
        if saved is not None:
            for entry in saved.entries:
                self.put(entry)
        self._has_changed = False

    def __iter__(self) -> Iterator[Entry]:
        return iter(list(self._entries.values()))

    def __len__(self) -> int:
        return len(self._entries)

    def owned_by(self, owner: bytes) -> list[Entry]:
        if owner not in self._owners:
            return []
        return [entry for entry in self._entries.values() if entry.owner == owner]

    def can_refresh(self, entry: Entry) -> bool:
        """Return True if the entry has a request, and the token for that request is known."""
        has_token = entry.uses_default_token or entry.owner in self.tokens
        return bool(entry.request) and (has_token or entry.owner == DNS_OWNER)

    def get(self, key: Key) -> Entry | None:
        return self._entries.get(key)

    def use(self, key: Key) -> Entry | None:
        """Return an entry, and record that a client has requested it."""
        if (entry := self._entries.pop(key, None)) is not None:
            self._entries[key] = entry
            entry.used_s = time.monotonic()
            self._groups[entry.group].move_to_end(key)
        return entry

    def put(self, entry: Entry) -> None:
        """Store an entry, unless it is too large. A replacement does not count as a use."""
        if entry.size > BYTES_MAX // 2:
            self.drop(entry.key)
            return

        before = self._entries.get(entry.key)
        self._entries[entry.key] = entry
        self._groups[entry.group][entry.key] = None
        self._count(entry, 1)
        if before is not None:
            entry.used_s = before.used_s
            self._count(before, -1)
            if before.group != entry.group:
                self._ungroup(before)

        if entry.is_saved and _needs_saving(entry, before):
            self._has_changed = True

        if self._sizes.total() > BYTES_MAX:
            keys = self._least_valuable()
            while self._sizes.total() > BYTES_MAX - BYTES_MAX // _FREED_SHARE:
                self.drop(next(keys))

    def _least_valuable(self) -> Iterator[Key]:
        """Yield the keys in the order of their eviction. The caller must drop each of them."""
        entries = self._entries.values()
        abandoned_s = time.monotonic() - ABANDONED_S
        unused = takewhile(lambda entry: entry.used_s < abandoned_s, entries)
        yield from [entry.key for entry in unused if not self.can_refresh(entry)]

        while keys := self._groups.get((_WITHOUT_TOKEN, _DISPOSABLE)):
            yield next(iter(keys))

        while True:
            largest_tenant = max(self._sizes, key=lambda tenant: self._sizes[tenant])
            ranks = [rank for rank in _RANKS if (largest_tenant, rank) in self._groups]
            keys = self._groups[largest_tenant, min(ranks)]
            yield next(iter(keys))

    def drop(self, key: Key) -> None:
        if (entry := self._entries.pop(key, None)) is not None:
            self._count(entry, -1)
            self._ungroup(entry)
            if entry.is_saved:
                self._has_changed = True

    def revoke(self, entries: Iterable[Entry]) -> None:
        """Drop entries, and remove them from the file at the next call of ``save``."""
        for entry in entries:
            self.drop(entry.key)
            if entry.is_saved:
                self._has_revoked = True

    def revoke_all(self) -> None:
        self.revoke(list(self._entries.values()))

    def set_origin(self, origin: Origin) -> None:
        """Record the origin of the entries from now on, and drop those of another namespace."""
        if self.origin is not None and self.origin.namespace != origin.namespace:
            self.revoke_all()
        if self._entries and self.origin != origin:
            self._has_changed = True
        self.origin = origin

    def _count(self, entry: Entry, sign: int) -> None:
        """Add an entry to the totals if ``sign`` is 1, or subtract it if ``sign`` is -1."""
        tenant = tenant_of(entry.account)
        self._sizes[tenant] += sign * entry.size
        if not self._sizes[tenant]:
            del self._sizes[tenant]

        self._owners[entry.owner] += sign
        if not self._owners[entry.owner]:
            del self._owners[entry.owner]
            self.tokens.pop(entry.owner, None)

    def _ungroup(self, entry: Entry) -> None:
        group = entry.group
        del self._groups[group][entry.key]
        if not self._groups[group]:
            del self._groups[group]

    async def save(self, *, is_last: bool = False) -> None:
        """Write the changed cache to its file if the rate allows it. Only log a failure."""
        if self._saving is not None:  # A canceled call has left its write running.
            await asyncio.wait([self._saving])

        now_s = time.monotonic()
        is_due = is_last or self._has_revoked or now_s >= self._next_save_s
        if self._file is None or not (self._has_changed and is_due):
            return

        entries = [entry for entry in self._entries.values() if entry.is_saved]
        content = msgspec.msgpack.encode(_Saved(time.time(), now_s, entries, self.origin))
        self._has_changed = False
        self._next_save_s = now_s + len(content) / WRITE_BYTES_PER_S

        has_revoked = self._has_revoked
        self._has_revoked = False
        self._saving = asyncio.get_running_loop().run_in_executor(
            None, self._write, self._file, content, has_revoked
        )
        await asyncio.wait([self._saving])

    def _write(self, file: Path, content: bytes, has_revoked: bool) -> None:
        try:
            replace_private(file, crc32(content).to_bytes(_CHECKSUM_BYTES) + content)
        except OSError as error:
            if not self._has_failed:
                log.warning("The agent cannot save its cache (%s). Repair its --data-dir.", error)
            self._has_failed = True
            self._has_changed = True
            # An outdated file is better than none, unless it still has revoked entries.
            if has_revoked:
                with contextlib.suppress(OSError):
                    file.unlink()
        else:
            self._has_failed = False


def _needs_saving(entry: Entry, before: Entry | None) -> bool:
    """Return True if an entry differs enough from the one that it replaces to cause a write."""
    if before is None or not before.is_saved or before.cluster != entry.cluster:
        return True
    # An entry without a request may be a reply from an upstream DNS server. Such replies differ
    # every time, so a new body is no reason to write the file.
    return bool(entry.request) and before.body != entry.body


def _load(file: Path) -> _Saved | None:
    """Read the saved entries, and convert their times to this process's clock."""
    # An interrupted write leaves a temporary file whose suffix has eight hexadecimal digits.
    with contextlib.suppress(OSError):
        for unfinished in file.parent.glob(f"{FILE}.{'[0-9a-f]' * 8}"):
            unfinished.unlink()

    try:
        with open_cache_file(file) as stream:
            checksum = stream.read(_CHECKSUM_BYTES)
            content = stream.read(2 * BYTES_MAX)
        if crc32(content).to_bytes(_CHECKSUM_BYTES) != checksum:
            raise msgspec.DecodeError("wrong checksum")
        saved = msgspec.msgpack.decode(content, type=_Saved)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.DecodeError) as error:
        log.warning(
            "The agent starts with an empty cache, because %s is unusable (%s).", file, error
        )
        return None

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
    return saved
