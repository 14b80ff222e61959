"""The public ``Settings``, and the watch that keeps their values current."""

import asyncio
import time
from abc import abstractmethod
from collections.abc import ItemsView, Iterator, KeysView, Mapping, ValuesView
from contextlib import suppress
from typing import Final
from weakref import WeakSet

from waypost._base.os.client_thread import INHERITED, on_client_loop
from waypost._base.os.forks import after_fork
from waypost._base.os.safe_logging import LastingWarning, SafeLogger
from waypost._base.protocol.native.keys import KeyChanges
from waypost._client.consumer.view import FROM_WATCH
from waypost._client.keys.prefix_watch import PrefixWatch, PrefixWatches
from waypost._client.keys.settings_cache import CachedSettings, SettingsCache
from waypost.errors import Denied, Unavailable, WaypostError
from waypost.model import Revision, Source

log = SafeLogger("waypost.client")

# How long a write waits for the settings to show it. They normally do within a millisecond.
_OWN_WRITE_S: Final = 1.0


class SettingsMapping(Mapping[str, str]):
    """What ``Settings`` and ``BlockingSettings`` share. Each operation reads one snapshot."""

    @abstractmethod
    def _settings(self) -> LiveSettings: ...

    @abstractmethod
    def _snapshot(self) -> dict[str, str]: ...

    def __getitem__(self, name: str) -> str:
        return self._snapshot()[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._snapshot())

    def __len__(self) -> int:
        return len(self._snapshot())

    def keys(self) -> KeysView[str]:
        """Return the names at this moment."""
        return self._snapshot().keys()

    def values(self) -> ValuesView[str]:
        """Return the values at this moment."""
        return self._snapshot().values()

    def items(self) -> ItemsView[str, str]:
        """Return the names and values at this moment, which later changes do not affect."""
        return self._snapshot().items()

    @property
    def source(self) -> Source | None:
        """The origin of the values, or None before they are loaded.

        This is "follower" while the watch is connected, and "cache" or "disk" while the registry is
        unreachable or has lost its keys.
        """
        return self._settings().source

    @property
    def age(self) -> float:
        """The time since the values were last known to be current, in seconds."""
        return max(0.0, time.time() - self._settings().current_at_ms() / 1000)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._settings().prefix!r}>"


class Settings(SettingsMapping):
    """A live, read-only and thread-safe mapping of the keys under a prefix to their text.

    Create it with ``Registry.settings``, and await ``ready`` once. The names are relative to the
    prefix. Reading sends no request, and returns the last known values during an outage. A value
    that is not UTF-8 is left out, with a warning.

    Reading raises ``Unavailable`` before the values are loaded, and ``Denied`` while the token may
    not read them, because a default would then be the wrong answer.
    """

    def __init__(self, live: LiveSettings) -> None:
        self._live = live
        self._holder = live.hold()

    async def ready(self) -> None:
        """Wait until the values have been loaded from the registry or the disk cache.

        Raises:
            Denied: The token may not read the whole prefix.
            Rejected: The prefix is too large, or the cluster version is below 4.
            Unavailable: The registry is unreachable and nothing is cached.
        """
        await self._live.ready()

    def _settings(self) -> LiveSettings:
        return self._live

    def _snapshot(self) -> dict[str, str]:
        return self._live.snapshot()


class _Holder:
    """Stands for a mapping in ``PrefixWatch.holders``, because a mapping has no hash."""


class LiveSettings(PrefixWatch):
    """The values under a prefix. Each change replaces ``values``, so any thread may read it."""

    def __init__(self, watches: PrefixWatches, prefix: str) -> None:
        super().__init__(watches, prefix)
        self.values: dict[str, str] | None = None
        self.source: Source | None = None
        self.is_ready = False  # Whether the values are loaded, and are also in the disk cache.

        self._is_inherited = False
        self._subject = f"the settings {prefix!r}"
        self._refusal_warning = LastingWarning(log)
        _instances.add(self)

        self._cache = SettingsCache(self._core, prefix, self._entry)
        self._namespace = ""
        self._revision: Revision = 0
        self._checkpoint_ms = 0  # When the values were last current, if they no longer are.

    def leave_in_child(self) -> None:
        self._is_inherited = True

    def hold(self) -> object:
        """Return an object that keeps the watch open for as long as it exists."""
        holder = _Holder()
        self.holders.add(holder)
        return holder

    # Reading

    @property
    def is_loaded(self) -> bool:
        return self.values is not None

    def snapshot(self) -> dict[str, str]:
        """Return the values, which must not be changed. Any thread may call this."""
        if self._is_inherited:
            raise Unavailable(INHERITED)  # The values would never change again.

        pauses = self._core.pauses
        if pauses.is_catching_up and not self.is_closed and not self._client_loop.is_here:
            with suppress(Unavailable):
                self._client_loop.submit(pauses.catch_up()).wait(pauses.caller_timeout_s)

        values = self.values
        if values is not None:
            return values
        if (refusal := self.refusal) is not None:
            raise refusal.with_traceback(None)
        raise Unavailable(
            f"The settings under {self.prefix!r} are not loaded yet. Use 'await settings.ready()' "
            "before reading them."
        )

    def current_at_ms(self) -> int:
        if self.source != FROM_WATCH:
            return self._checkpoint_ms
        return max(self._checkpoint_ms, self._core.views.context.last_contact_at_ms())

    @on_client_loop
    async def ready(self) -> None:
        if self.values is None:
            await self._load()
        if not self.is_ready:  # The process may exit right after its first read.
            await self._cache.flush()
            self.is_ready = self.values is not None

    async def _load(self) -> None:
        channel = self._core.channel
        try:
            async with (
                asyncio.timeout(self._core.timeout_s) as deadline,
                channel.unless_silent(lambda: self._recall() is not None),
            ):
                await channel.connected()
                deadline.reschedule(None)  # The next wait has a timeout with a better error.
                if self._core.views.context.has_quorum or not self._load_from_disk():
                    await self._wait_until_loaded()
        except TimeoutError:
            if not self._load_from_disk():
                raise channel.unavailable() from None
        except Unavailable:
            if self.is_closed or not self._load_from_disk():
                raise

    async def wait_for_write(self, name: str, value: bytes | None, revision: Revision) -> None:
        """Wait briefly until the values reflect a write of this client."""
        text = None if value is None else _text_of(value)
        relative = name.removeprefix(self.prefix)
        with suppress(TimeoutError):
            async with asyncio.timeout(_OWN_WRITE_S):
                while self._id and self._revision < revision:
                    if self.is_live and (self.values or {}).get(relative) == text:
                        return  # A write that changes nothing causes no event.
                    await self._changed.wait()

    # The disk cache

    def _recall(self) -> CachedSettings | None:
        # A process that the registry turns away could never renew the values.
        return None if self._core.channel.is_turned_away else self._cache.read()

    def _load_from_disk(self) -> bool:
        """Use the cached values unless there are others. Return True if there are values now."""
        if self.values is None and (cached := self._recall()) is not None:
            self._use(cached)
            age_s = max(0.0, time.time() - cached.as_of_ms / 1000)
            self._core.views.context.warn_of_disk_cache(self._subject, age_s)
        return self.values is not None

    def _use(self, cached: CachedSettings) -> None:
        self._namespace = cached.namespace
        self._checkpoint_ms = cached.as_of_ms
        self.source = "disk"
        self.values = cached.values

    def _entry(self) -> CachedSettings | None:
        values = self.values
        if values is None:
            return None
        return CachedSettings(self._namespace, self.current_at_ms(), values)

    # Events of the watch

    def _apply(self, changes: KeyChanges) -> None:
        self._revision = changes.revision

        values = {} if changes.is_snapshot else dict(self.values or {})
        for name in changes.deleted:
            values.pop(name.removeprefix(self.prefix), None)
        for key in changes.keys:
            text = _text_of(key.value)
            if text is None:
                log.warning("The settings omit the key %r, whose value is not UTF-8.", key.name)
                values.pop(key.name.removeprefix(self.prefix), None)
            else:
                values[key.name.removeprefix(self.prefix)] = text

        self._namespace = self._core.namespace.name
        self._checkpoint_ms = time.time_ns() // 1_000_000
        self.source = FROM_WATCH
        self.values = values
        self._cache.write_soon()
        self._core.views.context.note_registry_result(self._subject)
        self._refusal_warning.end("The settings under %r follow the registry again.", self.prefix)

    def end(self) -> None:
        if self.source == FROM_WATCH:
            self._checkpoint_ms = self.current_at_ms()
            self.source = "cache"
            self._cache.write_soon()  # The age of the file counts from now.
        self._revision = 0
        super().end()

    def failed(self, error: WaypostError) -> None:
        is_new = self.refusal is None and not error.retryable
        super().failed(error)
        if is_new and self.values is not None:
            self._refusal_warning.warn(
                "The settings under %r no longer follow the registry. %s", self.prefix, error
            )
        if error.retryable:
            self._load_from_disk()
        elif isinstance(error, Denied):
            self.values = None
            self.source = None
            self.is_ready = False
            self._cache.write_soon()

    async def flush(self) -> None:
        await self._cache.flush()


def _text_of(value: bytes) -> str | None:
    try:
        return value.decode()
    except UnicodeDecodeError:
        return None


_instances: Final = WeakSet[LiveSettings]()


def _leave_all_in_child() -> None:
    for settings in _instances:
        settings.leave_in_child()


after_fork(_leave_all_in_child)
