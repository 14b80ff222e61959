"""Build each distinct response once, however many requests need it at the same time.

Use this module for responses that take several time slices to build, or whose keys clients choose.
Nothing invalidates a value: each request names the version that it needs, and old values expire.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable, Iterator
from typing import Any, Final, NamedTuple, cast
from weakref import WeakValueDictionary

from waypost._server.runtime.scheduler import Wakeup, scheduler
from waypost.model import Revision

# The total size of the cached values above which the oldest ones are dropped. The newest value is
# always retained, so that a larger response is still built only once.
BYTES_MAX: Final = 64 << 20

# The minimum time for which a value is cached if there is room. The maximum is twice as long.
# Rebuilding a response this rarely costs little, and the responses to queries that nobody repeats
# are soon freed.
RETAINED_S: Final = 30.0

# The approximate memory overhead of a cache entry, which bounds the number of empty responses.
_ENTRY_BYTES: Final = 512


class Version(NamedTuple):
    """The data that a value is built from."""

    revision: Revision  # The oldest revision at which a usable value may have been built.

    # Any other inputs of the value. A cached value can only be used if these are equal.
    state: object = None


class _Entry(NamedTuple):
    version: Version
    value: Any
    size: int
    number: int  # The position of this entry's build, in the order in which the builds began.
    built_s: float


class SharedResponses:
    """A cache of values that are built asynchronously.

    A key must include everything that affects the value, including the principal's permissions.
    """

    def __init__(self) -> None:
        self._entries = OrderedDict[Hashable, _Entry]()
        self._size = 0
        self._builds = 0  # The number of builds that have begun.
        # The requests that wait for each value that is being built.
        self._waiting: dict[Hashable, list[Wakeup]] = {}
        # One lock for each lane in which a value is being built (see `get`).
        self._lanes = WeakValueDictionary[Hashable, asyncio.Lock]()
        self._timer: asyncio.TimerHandle | None = None  # The timer that drops the expired values.

    def find(self, key: Hashable, revision: Revision, state: object = None) -> Any:
        """Return the cached value if it is recent enough, or None."""
        entry = self._entries.get(key)
        if entry is None or entry.version.revision < revision or entry.version.state != state:
            return None
        return entry.value

    async def get[T](
        self,
        key: Hashable,
        version: Callable[[], Version],
        build: Callable[[], Awaitable[tuple[T, int]]],
        lane: Hashable,
    ) -> T:
        """Return a value that is at least as recent as ``version()`` is now.

        ``build`` returns a new value and its size in bytes, including the size of its key. Values
        with the same ``lane``, such as a service name, are built one at a time. Thousands of
        distinct queries for one service therefore use little memory and do not delay other lanes.
        """
        needed = version()
        earlier_builds = self._builds
        while True:
            value = self.find(key, *needed)
            if value is not None:
                return cast("T", value)

            # A value whose build began after this call is recent enough, whatever its version.
            if key in self._entries and self._entries[key].number > earlier_builds:
                return cast("T", self._entries[key].value)

            if key not in self._waiting:
                return await self._build(key, version, build, lane)

            # Another request is building the value. Wait for that build, and then look again.
            wakeup = Wakeup(scheduler())
            self._waiting[key].append(wakeup)
            await wakeup

    async def _build[T](
        self,
        key: Hashable,
        version: Callable[[], Version],
        build: Callable[[], Awaitable[tuple[T, int]]],
        lane: Hashable,
    ) -> T:
        self._waiting[key] = []
        try:
            async with self._lanes.setdefault(lane, asyncio.Lock()):
                self._builds += 1
                number = self._builds
                built_version = version()
                value, size = await build()

            now_s = asyncio.get_running_loop().time()
            self._put(key, _Entry(built_version, value, size + _ENTRY_BYTES, number, now_s))
            return value
        finally:
            # If the build failed or was canceled, the first of these requests builds the value.
            for wakeup in self._waiting.pop(key):
                wakeup.wake()

    def _put(self, key: Hashable, entry: _Entry) -> None:
        if key in self._entries:
            self._drop(key)
        while self._entries and self._size > BYTES_MAX:
            self._drop(next(iter(self._entries)))

        self._entries[key] = entry
        self._size += entry.size
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(RETAINED_S, self._expire)

    def _drop(self, key: Hashable) -> None:
        self._size -= self._entries.pop(key).size

    def _expire(self) -> None:
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(RETAINED_S, self._expire) if self._entries else None
        scheduler().run(self._drop_older(loop.time() - RETAINED_S))

    def _drop_older(self, built_s: float) -> Iterator[None]:
        while self._entries:
            key, entry = next(iter(self._entries.items()))
            if entry.built_s > built_s:
                return
            self._drop(key)
            yield
