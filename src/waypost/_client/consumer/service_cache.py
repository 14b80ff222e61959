"""Caches the last known instances of each service, for use while the registry is unreachable.

The in-memory cache serves this process, and the disk cache serves processes that start during an
outage. There is one file per registry and service, which is replaced atomically. A service is
written as soon as it is first loaded, because the process may exit without closing its client.
Later changes are written at most once per second. Files are not synced, because losing the cache is
harmless. Their number and size are limited, and the oldest files are removed first.

An entry is never replaced by an older one, even if another process wrote it (see ``is_older``).

The cache must never cause a failure, so the first I/O error is logged and all are otherwise
ignored.
"""

import asyncio
import contextlib
import os
import stat
import sys
import time
import zlib
from collections.abc import Callable, Generator, Iterable
from hashlib import blake2b
from pathlib import Path
from typing import Final

import msgspec

from waypost._client.settings.remembered_names import RememberedNames
from waypost._os.cache_files import open_cache_file, replace_cache_file, temporary_directory
from waypost._os.safe_logging import SafeLogger
from waypost._os.threads import run_in_thread
from waypost._protocol.calls.call_settings import NO_CALL_SETTINGS, CallSettings
from waypost._protocol.routing.offers import serving
from waypost._protocol.routing.rules import RoutingRule
from waypost._protocol.routing.unconfirmed import is_unconfirmed
from waypost.model import (
    AS_OF_KEY,
    Instance,
    Record,
    Revision,
    ServiceName,
    Source,
    is_resolvable,
)

log = SafeLogger("waypost.client")

FORMAT: Final = 5
"""The version of the file format. It is part of the file name, so other formats are never read."""
WRITE_AFTER_S: Final = 1.0
"""How long to wait after a change before writing the cache to disk.

The delay combines a burst of changes into a single write.
"""
FLUSH_S: Final = 0.25
"""How long the first use of a service waits for its file.

Writing takes about a millisecond. The limit keeps a hung file system from blocking calls.
"""
FLUSHED_MAX: Final = 64
"""The number of services whose first entry is written immediately.

A process that uses more services is rarely short-lived, and should not wait for each of them.
"""
FILES_MAX: Final = 512
"""The maximum number of cache files.

The limit bounds disk usage and the time needed to find and delete the oldest files.
"""
FILE_BYTES_MAX: Final = 16 << 20
"""The maximum size of a cache file.

Files are read synchronously, so a larger file would block the event loop for too long.
"""
REMEMBERED_MAX: Final = 1024
"""The maximum number of services cached in memory.

Without a limit, a client that resolves many different names would use more and more memory.
"""
STALE_MS: Final = 2_000
"""The age above which a node's data is compared with the cache before it is used.

A node reports such an age only if it has no quorum.
"""
RESET_AFTER_MS: Final = 5_000
"""Data that is this much more recent than a cache file replaces the file, whatever its revision.

A revision can decrease if a registry has lost writes but kept its cluster id. The margin is longer
than a client needs to notice that its node has no quorum.
"""
LOCK_WAIT_S: Final = 0.5
"""How long to wait for another process that is writing to the cache directory.

Writing takes milliseconds. The limit prevents a suspended process from blocking this one.
"""
_LOCK_RETRY_S: Final = LOCK_WAIT_S / 100
"""The delay between attempts to get the lock, which is about as long as a write takes."""
_TIME_DIGITS_MAX: Final = 16
"""More digits than any Unix time in milliseconds has. It bounds the cost of parsing metadata."""

_CHECKSUM_BYTES: Final = 4
_SUFFIX: Final = ".msgpack"


class CachedService(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The last known instances of a service."""

    registry: str
    service: ServiceName
    cluster: str
    as_of_ms: int
    """The Unix time at which the records were last current, in milliseconds."""
    records: list[Record]
    revision: Revision = 0
    """The revision of the records, or 0 if it is unknown."""
    rule: RoutingRule | None = None
    is_rule_known: bool = False
    """False if the records come from a resolve request, whose response lacks the rule."""
    dropped: list[tuple[tuple[str, str, int], int]] = []
    """The items of ``Suspects.dropped``, so that a new process does not call those instances."""
    calls: CallSettings = NO_CALL_SETTINGS
    """The service's call settings. They are known if the rule is known."""
    checksum: bytes = b""
    """The CRC-32 of the rest of the file."""


def is_older(cluster: str, revision: Revision, as_of_ms: int, than: CachedService) -> bool:
    """Return True if data with this cluster id, revision and time is older than a cache entry.

    Revisions order the states of one cluster. The states of different clusters, such as those
    before and after a restore, can only be ordered by the time at which they were current.
    """
    if cluster == than.cluster and than.revision:
        return revision < than.revision

    now_ms = time.time_ns() // 1_000_000
    # An entry from the future must not block all updates after the clock was set back.
    is_from_future = than.as_of_ms > now_ms + 1
    limit_ms = now_ms - STALE_MS if is_from_future else than.as_of_ms
    # An entry without a cluster id does not come from a registry, so any data may replace it.
    return bool(than.cluster) and as_of_ms < limit_ms


def outranks_backup(known: CachedService | None, cluster: str, records: Iterable[Record]) -> bool:
    """Return True if a cache entry is better than the records of a restored registry.

    A record from a backup is *unconfirmed* until its provider has reconnected. The entry is better
    if all usable records are unconfirmed, and the entry has a usable instance. The entry must come
    from the cluster before the restore, and be at least as recent as those records.
    """
    if known is None or known.cluster == cluster or not any(map(is_resolvable, known.records)):
        return False
    usable = [record for record in records if is_resolvable(record)]
    if not usable:
        return False
    return all(is_unconfirmed(record) and record.since_ms <= known.as_of_ms for record in usable)


def as_of_ms_of(record: Record, current_at_ms: int) -> int:
    """Return the Unix time at which a record was last current, in milliseconds.

    ``current_at_ms`` is that time for the view or entry that contains the record. A record from an
    unreachable site carries an earlier time in its metadata.
    """
    mark = record.instance.meta.get(AS_OF_KEY, "")[:_TIME_DIGITS_MAX]
    return min(current_at_ms, int(mark)) if mark.isdecimal() else current_at_ms


def site_ages_ms(known: CachedService | None) -> dict[str, int] | None:
    """Return the age of an entry's records from each remote site, or None if it has none."""
    if known is None:
        return None

    now_ms = time.time_ns() // 1_000_000
    by_site = {record.site: record for record in known.records if record.site}
    ages_ms: dict[str, int] = {}
    for site, record in by_site.items():
        ages_ms[site] = max(0, now_ms - as_of_ms_of(record, known.as_of_ms))
    return ages_ms or None


def _successor(old: CachedService | None, new: CachedService) -> CachedService | None:
    """Return the entry with which ``new`` replaces ``old``, or None if ``old`` must stay."""
    if old is None:
        return new
    if is_older(new.cluster, new.revision, new.as_of_ms, old):
        return None

    new = _with_rule_of(old, new)
    if new.cluster == old.cluster and new.as_of_ms <= 1:
        # A time of 0 or 1 means that the node did not know the age of its data. The data has
        # passed the check above, so it is at least as recent as the old entry.
        return msgspec.structs.replace(new, as_of_ms=old.as_of_ms)
    return new


def _with_rule_of(old: CachedService | None, new: CachedService) -> CachedService:
    """Return ``new``, and take the fields that only a watch knows from ``old`` if necessary."""
    if new.is_rule_known or old is None or old.cluster != new.cluster:
        return new
    new = msgspec.structs.replace(new, calls=old.calls)
    # A rule belongs to one site. If the calls now go to other sites than in the old entry, the old
    # rule does not apply to them.
    old_sites = {record.site for record in serving(old.records, None)}
    new_sites = {record.site for record in serving(new.records, None)}
    if old_sites and new_sites and old_sites != new_sites:
        return new
    return msgspec.structs.replace(new, rule=old.rule, dropped=old.dropped)


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(CachedService).decode


def _claim(directory: Path) -> str:
    """Create a private directory if necessary. Return the reason why it is unusable, or ""."""
    try:
        directory.mkdir(mode=0o700, exist_ok=True)
        status = directory.lstat()
    except OSError as error:
        return f"cannot be created ({error.strerror})"

    is_own = sys.platform != "win32" and status.st_uid == os.geteuid()
    is_private = is_own and stat.S_ISDIR(status.st_mode) and not status.st_mode & 0o077
    return "" if is_private else "is not a private directory of this user"


class ServiceCache:
    """The cache of last known instances for one registry.

    Invariant: ``_due`` holds the services that have changed since they were last written.
    """

    def __init__(self, directory: Path | None, registry: str) -> None:
        """Create a cache, which is in memory only if ``directory`` is None.

        ``registry`` distinguishes this registry's files from others in the same directory.
        """
        self._directory = directory
        self._registry = registry
        self._is_temporary = directory is not None and directory == temporary_directory()
        """Whether the directory is a temporary one, which another user could have created."""
        self._why_unusable = ""
        has_files = directory is not None and self._is_safe(directory)
        self.names = RememberedNames(self._path("").with_suffix(".names") if has_files else None)

        self._remembered: dict[ServiceName, CachedService] = {}
        """The entries in memory, from the least to the most recently stored."""
        self._static: dict[ServiceName, CachedService] = {}
        """The entries for configured instances, which take precedence over the registry's."""
        self._due: dict[ServiceName, Callable[[], CachedService]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._writing: asyncio.Future[None] | None = None
        self._flushed: set[ServiceName] = set()
        """The services for which ``flush_once`` has already started a write."""
        self._has_complained = False

    def known(
        self,
        service: ServiceName,
        cluster: str,
        as_of_ms: int,
        records: list[Record],
        revision: Revision = 0,
    ) -> CachedService:
        """Build a cache entry for this registry."""
        as_of_ms = max(0, as_of_ms)
        return CachedService(self._registry, service, cluster, as_of_ms, records, revision)

    def remember(self, entry: CachedService) -> None:
        """Store an entry in memory and schedule writing it, unless a newer entry is in memory."""
        known = _successor(self._remembered.get(entry.service), entry)
        if known is None:
            return

        self._remembered.pop(known.service, None)
        self._remembered[known.service] = known
        while len(self._remembered) > REMEMBERED_MAX:
            del self._remembered[next(iter(self._remembered))]
        self.write_later(known.service, lambda: known)

    def forget_revisions(self) -> None:
        """Order the entries in memory by time, because the registry has lost their revisions."""
        for service, known in self._remembered.items():
            self._remembered[service] = msgspec.structs.replace(known, revision=0)

    def remembers(self, service: ServiceName) -> bool:
        """Return True if the service has an entry in memory."""
        return service in self._remembered

    def preload(self, instances: Iterable[Instance]) -> None:
        """Replace the static instances, which are healthy, and are never written to disk."""
        static: dict[ServiceName, CachedService] = {}
        for instance in instances:
            empty = self.known(instance.service, "", time.time_ns() // 1_000_000, [])
            known = msgspec.structs.replace(empty, is_rule_known=True)
            known = static.setdefault(instance.service, known)
            record = Record(
                instance,
                health="passing",
                since_ms=0,
                why="",
                suspect=False,
                session="",
                revision=0,
            )
            known.records.append(record)
        self._static = static

    @property
    def has_static(self) -> bool:
        """Whether any service has static instances."""
        return bool(self._static)

    def is_static(self, service: ServiceName) -> bool:
        """Return True if a service has static instances, so that the registry's do not matter."""
        return service in self._static

    def recall(self, service: ServiceName) -> tuple[CachedService, Source] | None:
        """Return the cached entry of a service and its source, or None if there is no entry."""
        if known := self._static.get(service) or self._remembered.get(service):
            return known, "cache"
        known = self._read(service)
        return None if known is None else (known, "disk")

    def routing_of(self, known: CachedService) -> tuple[RoutingRule | None, CallSettings]:
        """Return a recalled entry's rule and call settings, which may be only on disk."""
        if not known.is_rule_known:
            known = _with_rule_of(self._read(known.service), known)
        return known.rule, known.calls

    def write_later(self, service: ServiceName, make: Callable[[], CachedService]) -> None:
        """Schedule writing a service's cache entry to disk.

        ``make`` is called just before the write to build the entry.
        """
        if self._directory is None:
            return
        self._due[service] = make
        if self._timer is None:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(WRITE_AFTER_S, self._start_writing)

    async def flush_once(self, service: ServiceName) -> None:
        """Write a service's first entry now, and wait up to ``FLUSH_S`` for the write."""
        if (
            service in self._flushed
            or service not in self._due
            or len(self._flushed) >= FLUSHED_MAX
        ):
            return

        self._flushed.add(service)
        # Python raises RuntimeError for a new thread during shutdown. ``close`` writes the entry.
        with contextlib.suppress(TimeoutError, RuntimeError):
            async with asyncio.timeout(FLUSH_S):
                await self._written()  # Only one write can run at a time.
                self._start_writing()
                await self._written()

    async def _written(self) -> None:
        if self._writing is not None:
            await asyncio.wait([self._writing])

    async def close(self) -> None:
        """Flush the pending writes."""
        if self._timer is not None:
            self._timer.cancel()
        await self._written()
        # Write synchronously, because new threads may not start during interpreter shutdown.
        self._write(self._due_entries())
        self._due.clear()

    def _start_writing(self) -> None:
        """Write the due entries in a thread, or try again later if a write is still running."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        if self._writing is not None and not self._writing.done():
            self._timer = asyncio.get_running_loop().call_later(WRITE_AFTER_S, self._start_writing)
            return

        entries = self._due_entries()
        self._writing = run_in_thread(lambda: self._write(entries), "waypost cache")
        self._due.clear()

    def _due_entries(self) -> list[CachedService]:
        return [make() for make in self._due.values()]

    # Files

    def _path(self, service: ServiceName) -> Path:
        assert self._directory is not None
        key = f"{FORMAT}\n{self._registry}\n{service}"
        name = blake2b(key.encode(), digest_size=16).hexdigest()
        return self._directory / (name + _SUFFIX)

    def private_path(self, key: str, suffix: str) -> Path | None:
        """Return the path for other data of this registry, or None if there is no disk cache."""
        is_usable = self._directory is not None and self._is_safe(self._directory)
        return self._path(key).with_suffix(suffix) if is_usable else None

    def _is_safe(self, directory: Path) -> bool:
        """Return False if another user could supply the files.

        For a temporary directory, this method also creates the directory. Every use repeats that,
        because the system deletes old temporary directories.
        """
        if self._is_temporary and not self._why_unusable:
            self._why_unusable = _claim(directory)
        return not self._why_unusable

    def _read(self, service: ServiceName) -> CachedService | None:
        if self._directory is None or not self._is_safe(self._directory):
            return None

        path = self._path(service)
        try:
            with open_cache_file(path) as file:
                content = file.read()
            known = _decode(content)
        except FileNotFoundError:
            return None
        except (OSError, msgspec.MsgspecError, UnicodeDecodeError) as error:
            self._complain(f"Ignoring the cache file {path}: {error}")
            return None

        if known.checksum != _checksum(content):
            self._complain(f"Ignoring the damaged cache file {path}.")
            return None
        if (known.registry, known.service) != (self._registry, service):
            return None
        return known

    def _write(self, entries: list[CachedService]) -> None:
        if self._directory is None or not entries:
            return
        if not self._is_safe(self._directory):
            self._complain(
                f"Cannot write the service cache, because {self._directory} {self._why_unusable}. "
                "Set $XDG_CACHE_HOME to a writable directory."
            )
            return

        try:
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            with _locked(self._directory):
                self.names.write()
                for known in entries:
                    self._write_one(known)
            for suffix in _SUFFIX, ".names":
                self._prune(suffix)
        except OSError as error:
            self._complain(f"Cannot write the service cache to {self._directory}: {error}")

    def _write_one(self, entry: CachedService) -> None:
        path = self._path(entry.service)
        old = self._read(entry.service)
        # Data that is much more recent than the file replaces it without a comparison of the
        # revisions. See ``RESET_AFTER_MS``.
        if old is not None and entry.as_of_ms > _modified_at(path) * 1000 + RESET_AFTER_MS:
            entry = _with_rule_of(old, entry)
            old = None

        known = _successor(old, entry)
        if known is None:
            return

        # The checksum is the last field, so it can replace a placeholder at the end of the file.
        content = _encode(msgspec.structs.replace(known, checksum=bytes(_CHECKSUM_BYTES)))
        content = content[:-_CHECKSUM_BYTES] + _checksum(content)
        if len(content) > FILE_BYTES_MAX:
            self._complain(
                f"Service {known.service} is too large for the disk cache ({len(content)} bytes, "
                f"limit {FILE_BYTES_MAX}). New processes cannot resolve it while the registry is "
                "unreachable."
            )
            path.unlink(missing_ok=True)
            return

        try:
            if path.is_dir():
                path.rmdir()
            replace_cache_file(path, content)
        except OSError as error:
            self._complain(f"Cannot write the cache file {path}: {error}")

    def _prune(self, suffix: str) -> None:
        """Delete the oldest files with this suffix, so that at most ``FILES_MAX`` remain."""
        assert self._directory is not None
        files = list(self._directory.glob(f"*{suffix}"))
        if len(files) <= FILES_MAX:
            return

        by_age = sorted(files, key=_modified_at)
        for path in by_age[: len(files) - FILES_MAX]:
            path.unlink(missing_ok=True)

    def _complain(self, what: str) -> None:
        if not self._has_complained:
            self._has_complained = True
            log.warning("%s", what)


def _checksum(content: bytes) -> bytes:
    """Return the checksum of a cache file, which ends with that checksum."""
    return zlib.crc32(memoryview(content)[:-_CHECKSUM_BYTES]).to_bytes(_CHECKSUM_BYTES)


@contextlib.contextmanager
def _locked(directory: Path) -> Generator[None]:
    """Keep other clients from replacing a file between this client's check and its write.

    If the directory cannot be locked in time, continue without the lock.
    """
    try:
        import fcntl
    except ImportError:  # Windows has no fcntl module.
        yield
        return

    file = os.open(directory, os.O_RDONLY)
    try:
        until = time.monotonic() + LOCK_WAIT_S
        while time.monotonic() < until:
            with contextlib.suppress(OSError):
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            time.sleep(_LOCK_RETRY_S)
        yield
    finally:
        os.close(file)


def _modified_at(path: Path) -> float:
    try:
        return path.stat().st_mtime
    except FileNotFoundError:  # Another process has already deleted the file.
        return 0.0
