"""Store the settings of one prefix on disk, so that a program can start during an outage.

Values may be secrets. Only this user can read the file, and its name depends on the credential and
the namespace, so a client finds only what it has been allowed to read.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._base.os.cache_files import open_cache_file, replace_cache_file
from waypost._base.os.safe_logging import LastingWarning, SafeLogger
from waypost._base.os.threads import run_in_thread
from waypost._base.protocol.access.connection_string import ConnectionString
from waypost._client.consumer.consumer_core import ConsumerCore
from waypost._client.consumer.service_cache import FLUSH_S, WRITE_AFTER_S
from waypost._client.settings.namespace import credential_key
from waypost.errors import Unavailable, repr_without, with_cause

log = SafeLogger("waypost.client")

_SUFFIX: Final = ".settings"


class CachedSettings(msgspec.Struct, frozen=True, array_like=True):
    namespace: str
    as_of_ms: int  # The Unix time at which the values were last known to be current.
    values: dict[str, str]

    __repr__ = repr_without("values")


_decode: Final = msgspec.msgpack.Decoder(CachedSettings).decode


class SettingsCache:
    def __init__(
        self, core: ConsumerCore, prefix: str, current: Callable[[], CachedSettings | None]
    ) -> None:
        """``current`` returns what the file should contain, or None if it should not exist."""
        self._core = core
        self._prefix = prefix
        self._current = current
        self._registry: ConnectionString | None = None  # The one that the values belong to.
        self._timer: asyncio.TimerHandle | None = None  # Set while a write is due.
        self._writing: asyncio.Future[None] | None = None
        self._failure = LastingWarning(log)

    def read(self) -> CachedSettings | None:
        if self._timer is not None or self._is_writing:
            return None  # The file is outdated, and may have values that were denied since.

        registry = self._core.options.registry
        with suppress(Unavailable):  # The token in a connection file may have been replaced.
            registry = registry and registry.present()
        path = self._path(registry)
        cached = None if path is None else _read(path)

        namespace = self._core.namespace
        has_moved = cached is not None and namespace.is_final and cached.namespace != namespace.name
        return None if has_moved else cached

    def write_soon(self) -> None:
        if (connection := self._core.views.context.connection) is not None:
            self._registry = connection.registry
        if self._timer is None and self._core.options.cache_dir is not None:
            self._timer = asyncio.get_running_loop().call_later(WRITE_AFTER_S, self._start_writing)

    async def flush(self) -> None:
        """Start a due write now, and wait up to ``FLUSH_S`` for it."""
        with suppress(TimeoutError):
            async with asyncio.timeout(FLUSH_S):
                await self._written()
                self._start_writing()
                await self._written()

    @property
    def _is_writing(self) -> bool:
        return self._writing is not None and not self._writing.done()

    async def _written(self) -> None:
        if self._writing is not None:
            await asyncio.wait([self._writing])

    def _start_writing(self) -> None:
        if self._timer is None:
            return
        self._timer.cancel()
        self._timer = None
        if self._is_writing:
            self.write_soon()
            return

        settings = self._current()
        try:
            self._writing = run_in_thread(lambda: self._write(settings), "waypost cache")
        except RuntimeError:  # No thread can start while the interpreter shuts down.
            self._write(settings)

    def _path(self, registry: ConnectionString | None) -> Path | None:
        credential = credential_key(registry)
        if not credential:
            return None
        # Use the namespaces that the program has chosen, as that of the identity may be unknown.
        namespaces = self._core.options.namespace, registry and registry.namespace
        return self._core.cache.private_path(repr((credential, namespaces, self._prefix)), _SUFFIX)

    def _write(self, settings: CachedSettings | None) -> None:
        path = self._path(self._registry)
        if path is None:
            return

        try:
            if settings is None:
                path.unlink(missing_ok=True)
            elif not _has_later_values(path, settings):
                path.parent.mkdir(0o700, parents=True, exist_ok=True)
                replace_cache_file(path, msgspec.msgpack.encode(settings))
                self._core.cache.prune(_SUFFIX)
                self._failure.end("The settings are cached in %s again.", path.parent)
        except OSError as error:
            if not self._failure.is_active:
                self._failure.warn(with_cause(f"Cannot cache the settings in {path.parent}", error))


def _read(path: Path) -> CachedSettings | None:
    try:
        with open_cache_file(path) as file:
            return _decode(file.read())
    except (OSError, *UNDECODABLE):
        return None


def _has_later_values(path: Path, settings: CachedSettings) -> bool:
    """Return True if another process has been in contact with the registry for longer."""
    stored = _read(path)
    return stored is not None and settings.as_of_ms < stored.as_of_ms <= time.time() * 1000
