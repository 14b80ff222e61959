"""Caches the last known instances of each service, for use while the registry is unreachable.

The in-memory cache serves this process, and the disk cache serves processes that start during an
outage. There is one file per registry and service, which is replaced atomically. A service is
written as soon as it is first loaded, because the process may exit without closing its client.
Later changes are written at most once per second, and less often for a large service unless its
watch is lost. Files are not synced, because losing the cache is harmless. Their number and size are
limited, and the oldest files are removed first.

An entry is not replaced by one with an older revision, even if another process wrote it (see
``successor``). The exception is a registry that has lost writes, so that its revision has gone
back. ``forget_revisions`` handles that in memory, and ``RESET_AFTER_MS`` on disk.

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
from typing import Final, NamedTuple

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._base.os.cache_files import open_cache_file, replace_cache_file, temporary_directory
from waypost._base.os.safe_logging import LastingWarning, SafeLogger
from waypost._base.os.threads import run_in_thread
from waypost._base.protocol.calls.call_settings import CallSettings
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._client.consumer.cached_service import CachedService, successor, with_routing_of
from waypost._client.settings.namespace import RememberedNames
from waypost.model import Instance, Record, Revision, ServiceName, Source

log = SafeLogger("waypost.client")

# The version of the file format. It is part of the file name, so other formats are never read.
FORMAT: Final = 5

# How long to wait after a change before writing the cache to disk. The delay combines a burst of
# changes into a single write.
WRITE_AFTER_S: Final = 1.0

# The most records per second that are written to a service's file, so that a change costs the same
# in a service of any size.
RECORDS_PER_S: Final = 500

# How long the first use of a service waits for its file. Writing takes about a millisecond, and the
# limit keeps a hung file system from blocking calls.
FLUSH_S: Final = 0.25

# The number of services whose first entry is written immediately. A process that uses more services
# is rarely short-lived, and should not wait for each of them.
FLUSHED_MAX: Final = 64

# The maximum number of cache files. The limit bounds disk usage and the time needed to find and
# delete the oldest files.
FILES_MAX: Final = 512

# The maximum size of a cache file. Files are read synchronously, so a larger file would block the
# event loop for too long.
FILE_BYTES_MAX: Final = 16 << 20

# The maximum number of services cached in memory. Without a limit, a client that resolves many
# different names would use more and more memory.
REMEMBERED_MAX: Final = 1024

# Data that is this much more recent than a cache file replaces the file, whatever its revision. A
# revision can decrease if a registry has lost writes but kept its cluster id. The margin is longer
# than a client needs to notice that its node has no quorum.
RESET_AFTER_MS: Final = 5_000

# How long to wait for another process that is writing to the cache directory. Writing takes
# milliseconds. The limit prevents a suspended process from blocking this one.
LOCK_WAIT_S: Final = 0.5

# The delay between attempts to get the lock, which is about as long as a write takes.
_LOCK_RETRY_S: Final = LOCK_WAIT_S / 100

_CHECKSUM_BYTES: Final = 4
_SUFFIX: Final = ".msgpack"


class Recalled(NamedTuple):
    entry: CachedService
    source: Source  # The place where the entry was found: "cache" for memory, or "disk".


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
    def __init__(self, directory: Path | None, registry: str) -> None:
        """Create a cache, which is in memory only if ``directory`` is None.

        ``registry`` distinguishes this registry's files from others in the same directory.
        """
        self._directory = directory
        self._registry = registry

        # Whether the directory is a temporary one, which another user could have created.
        self._is_temporary = directory is not None and directory == temporary_directory()

        self._why_unusable = ""

        # The default namespace of each credential, for qualifying names during an outage. Its file
        # belongs to the registry and not to a service, so the key is empty.
        self.names = RememberedNames(self.private_path(key="", suffix=".names"))

        # The entries in memory, from the least to the most recently stored.
        self._remembered: dict[ServiceName, CachedService] = {}

        # The entries for configured instances, which take precedence over the registry's.
        self._static: dict[ServiceName, CachedService] = {}
        # A function that builds the entry, for each service that has changed since its write.
        self._due: dict[ServiceName, Callable[[], CachedService]] = {}
        # The event loop time before which a recently written service is not written again.
        self._resting_until: dict[ServiceName, float] = {}

        self._timer: asyncio.TimerHandle | None = None
        self._writing: asyncio.Future[None] | None = None

        # The services for which `flush_once` has already started a write.
        self._flushed: set[ServiceName] = set()

        self._has_warned = False
        self._unwritable = LastingWarning(log)

    def new_entry(
        self,
        service: ServiceName,
        cluster: str,
        as_of_ms: int,
        records: list[Record],
        revision: Revision = 0,
    ) -> CachedService:
        as_of_ms = max(0, as_of_ms)
        return CachedService(self._registry, service, cluster, as_of_ms, records, revision)

    def remember(self, entry: CachedService) -> None:
        """Store an entry in memory and schedule writing it, unless a newer entry is in memory."""
        stored = successor(self._remembered.get(entry.service), entry)
        if stored is None:
            return

        self._remembered.pop(stored.service, None)
        self._remembered[stored.service] = stored
        while len(self._remembered) > REMEMBERED_MAX:
            oldest = next(iter(self._remembered))
            del self._remembered[oldest]
        self.write_later(stored.service, lambda: stored)

    def forget_revisions(self) -> None:
        """Set the revision of each entry in memory to 0, because the registry has lost writes.

        The entries would otherwise seem newer than all current data. Without a revision, they are
        compared by their time.
        """
        for service, entry in self._remembered.items():
            self._remembered[service] = msgspec.structs.replace(entry, revision=0)

    def remembers(self, service: ServiceName) -> bool:
        return service in self._remembered

    def preload(self, instances: Iterable[Instance]) -> None:
        """Replace the static instances, which are healthy, and are never written to disk."""
        static: dict[ServiceName, CachedService] = {}
        for instance in instances:
            if instance.service not in static:
                now_ms = time.time_ns() // 1_000_000
                empty = self.new_entry(instance.service, cluster="", as_of_ms=now_ms, records=[])
                static[instance.service] = msgspec.structs.replace(empty, is_rule_known=True)

            record = Record(
                instance,
                health="passing",
                since_ms=0,
                why="",
                suspect=False,
                session="",
                revision=0,
            )
            static[instance.service].records.append(record)
        self._static = static

    @property
    def has_static(self) -> bool:
        return bool(self._static)

    def is_static(self, service: ServiceName) -> bool:
        """Return True if a service has static instances, so that the registry's do not matter."""
        return service in self._static

    def recall(self, service: ServiceName) -> Recalled | None:
        """Return the cached entry of a service and its source, or None if there is no entry."""
        if entry := self._static.get(service) or self._remembered.get(service):
            return Recalled(entry, "cache")
        entry = self._read(service)
        return None if entry is None else Recalled(entry, "disk")

    def routing_of(self, entry: CachedService) -> tuple[RoutingRule | None, CallSettings]:
        """Return a recalled entry's rule and call settings, which may be only on disk."""
        if not entry.is_rule_known:
            entry = with_routing_of(self._read(entry.service), entry)
        return entry.rule, entry.calls

    def write_later(self, service: ServiceName, make: Callable[[], CachedService]) -> None:
        """Schedule a write of a service's entry, which ``make`` builds just before that write."""
        if self._directory is None:
            return
        self._due[service] = make
        if self._timer is None:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(WRITE_AFTER_S, self._start_writing)

    def hurry(self, service: ServiceName) -> None:
        """Write even a large service's pending changes soon, because an outage may have begun."""
        self._resting_until.pop(service, None)

    async def flush_once(self, service: ServiceName) -> None:
        """Write a service's first entry now, and wait up to ``FLUSH_S`` for the write."""
        if (
            service in self._flushed
            or service not in self._due
            or len(self._flushed) >= FLUSHED_MAX
        ):
            return

        self._flushed.add(service)
        self.hurry(service)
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
        self._write([make() for make in self._due.values()])
        self._due.clear()

    def _start_writing(self) -> None:
        """Write the due entries in a thread. Those that cannot be written yet remain due."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        loop = asyncio.get_running_loop()
        now = loop.time()
        resting = {name: until for name, until in self._resting_until.items() if until > now}
        self._resting_until = resting

        ready = [service for service in self._due if service not in resting]
        if ready and (self._writing is None or self._writing.done()):
            entries = [self._due[service]() for service in ready]
            self._writing = run_in_thread(lambda: self._write(entries), "waypost cache")
            for service, entry in zip(ready, entries, strict=True):
                del self._due[service]
                resting[service] = now + len(entry.records) / RECORDS_PER_S
        if self._due:
            self._timer = loop.call_later(WRITE_AFTER_S, self._start_writing)

    # Files

    def _path(self, key: str) -> Path:
        """Return the path for a key, which is normally the name of a service."""
        assert self._directory is not None
        full_key = f"{FORMAT}\n{self._registry}\n{key}"
        name = blake2b(full_key.encode(), digest_size=16).hexdigest()
        return self._directory / (name + _SUFFIX)

    def private_path(self, key: str, suffix: str) -> Path | None:
        """Return the path for other data of this registry, or None if there is no disk cache."""
        is_usable = self._directory is not None and self._prepare(self._directory)
        return self._path(key).with_suffix(suffix) if is_usable else None

    def _prepare(self, directory: Path) -> bool:
        """Create the directory if it is temporary, and return False if it is unsafe to use.

        A temporary directory is unsafe if another user could supply the files. Every access calls
        this method, because the system deletes old temporary directories.
        """
        if self._is_temporary and not self._why_unusable:
            self._why_unusable = _claim(directory)
        return not self._why_unusable

    def _read(self, service: ServiceName) -> CachedService | None:
        if self._directory is None or not self._prepare(self._directory):
            return None

        path = self._path(service)
        try:
            with open_cache_file(path) as file:
                content = file.read()
            entry = _decode(content)
        except FileNotFoundError:
            return None
        except (OSError, *UNDECODABLE) as error:
            self._warn_once(f"Ignoring the cache file {path}: {error}")
            return None

        if entry.checksum != _checksum(content):
            self._warn_once(f"Ignoring the damaged cache file {path}.")
            return None
        if (entry.registry, entry.service) != (self._registry, service):
            return None
        return entry

    def _write(self, entries: list[CachedService]) -> None:
        if self._directory is None or not entries:
            return
        if not self._prepare(self._directory):
            self._warn_unwritable(
                f"Cannot write the service cache, because {self._directory} {self._why_unusable}. "
                "Set $XDG_CACHE_HOME to a writable directory."
            )
            return

        try:
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            with _locked(self._directory):
                self.names.write()
                outcomes = [self._write_one(entry) for entry in entries]
            for suffix in _SUFFIX, ".names":
                self.prune(suffix)
        except OSError as error:
            self._warn_unwritable(f"Cannot write the service cache to {self._directory}: {error}")
            return

        if all(outcomes):
            self._unwritable.end("The service cache in %s is written again.", self._directory)

    def _successor_of_file(self, path: Path, new: CachedService) -> CachedService | None:
        """Return the entry with which ``new`` replaces a file, or None if the file must stay."""
        old = self._read(new.service)
        if old is None:
            return new

        is_much_more_recent = new.as_of_ms > _modified_at(path) * 1000 + RESET_AFTER_MS
        if is_much_more_recent:  # The revisions do not matter. See ``RESET_AFTER_MS``.
            return with_routing_of(old, new)
        return successor(old, new)

    def _write_one(self, new: CachedService) -> bool:
        """Return False if the disk has refused the write."""
        path = self._path(new.service)
        entry = self._successor_of_file(path, new)
        if entry is None:
            return True

        # The checksum is the last field, so it can replace a placeholder at the end of the file.
        content = _encode(msgspec.structs.replace(entry, checksum=bytes(_CHECKSUM_BYTES)))
        content = content[:-_CHECKSUM_BYTES] + _checksum(content)
        if len(content) > FILE_BYTES_MAX:
            self._warn_once(
                f"Service {entry.service} is too large for the disk cache ({len(content)} bytes, "
                f"limit {FILE_BYTES_MAX}). New processes cannot resolve it while the registry is "
                "unreachable."
            )
            path.unlink(missing_ok=True)
            return True

        try:
            if path.is_dir():
                path.rmdir()
            replace_cache_file(path, content)
        except OSError as error:
            self._warn_unwritable(f"Cannot write the cache file {path}: {error}")
            return False
        return True

    def prune(self, suffix: str) -> None:
        """Delete the oldest files with this suffix, so that at most ``FILES_MAX`` remain."""
        assert self._directory is not None
        files = list(self._directory.glob(f"*{suffix}"))
        if len(files) <= FILES_MAX:
            return

        by_age = sorted(files, key=_modified_at)
        for path in by_age[: len(files) - FILES_MAX]:
            path.unlink(missing_ok=True)

    def _warn_unwritable(self, what: str) -> None:
        if not self._unwritable.is_active:
            self._unwritable.warn(what)

    def _warn_once(self, what: str) -> None:
        if not self._has_warned:
            self._has_warned = True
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
