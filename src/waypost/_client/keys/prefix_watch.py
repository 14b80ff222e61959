"""Keep the watches of key prefixes open across reconnects and errors.

Each watch starts with a current snapshot on every connection, so no revision has to be resumed.
"""

import asyncio
from abc import ABC, abstractmethod
from typing import Final
from weakref import WeakSet

from waypost._base.net.backoff import Backoff
from waypost._base.os.client_thread import CLOSED, client_loop_of
from waypost._base.os.rng import random
from waypost._base.protocol.access.key_names import full_key
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.keys import KeyChanges, decode_key_changes
from waypost._client.consumer.consumer_core import SWEEP_S, ConsumerCore
from waypost._client.keys.names import require_keys
from waypost._client.link.connection import NodeConnection, error_of
from waypost.errors import Unavailable, WaypostError

# The delays before a refused watch is sent again, as the grant may be added at any time.
_RETRY: Final = Backoff(base_ms=100, cap_ms=5_000, min_ms=50)

_IDLE_S: Final = 300.0  # How long a watch stays open after the program has dropped it.


class PrefixWatches:
    """The watches of one client, which receive the events of its connection."""

    def __init__(self, core: ConsumerCore) -> None:
        self.core = core
        self.all: dict[PrefixWatch, None] = {}
        self.active: dict[int, PrefixWatch] = {}  # By their id on the current connection.
        self._connection: NodeConnection | None = None
        core.views.watches_keys = lambda: bool(self.all)
        core.pauses.keys_loaded = self._loaded
        core.on_sweep.add(self._close_unused)

    def connected(self, connection: NodeConnection) -> None:
        self.disconnected()
        self._connection = connection
        connection.on_key_event = self._take
        for watch in list(self.all):
            watch.begin()

    def disconnected(self) -> None:
        if self._connection is not None:
            self._connection.on_key_event = lambda _kind, _id, _body: None
            self._connection = None
        for watch in list(self.active.values()):
            watch.end()

    def close(self) -> None:
        for watch in list(self.all):
            watch.close()

    def send(self, kind: int, watch_id: int, body: bytes = b"") -> None:
        if self._connection is not None:
            self._connection.send_frame(kind, watch_id, body)

    def _take(self, kind: int, watch_id: int, body: bytes) -> None:
        watch = self.active.get(watch_id)
        if watch is None:
            return
        if kind == wire.FAULT:
            watch.failed(error_of(wire.decode_fault(body)))
        else:
            watch.take(decode_key_changes(body))

    async def _loaded(self) -> None:
        for watch in list(self.active.values()):
            await watch.wait_for_response()

    def _close_unused(self) -> None:
        for watch in list(self.all):
            watch.idle_s = 0.0 if watch.holders else watch.idle_s + SWEEP_S
            # During an outage, the keys could not be loaded again.
            if watch.idle_s > _IDLE_S and self._connection is not None:
                watch.close()


class PrefixWatch(ABC):
    """The watch of one prefix, whose subclass keeps the keys. Only the client loop changes it."""

    def __init__(self, watches: PrefixWatches, prefix: str) -> None:
        self.prefix = prefix
        self.holders = WeakSet[object]()  # The program's objects that use this watch.
        self.idle_s = 0.0
        self.is_closed = False
        self.is_live = False  # Whether the current connection has delivered a snapshot.
        self.error: WaypostError | None = None  # The latest refusal, until a retry succeeds.

        self._watches = watches
        self._core = watches.core
        self._client_loop = client_loop_of(watches.core)
        self._changed = asyncio.Event()
        self._id = 0
        self._failures = 0
        self._retry: asyncio.TimerHandle | None = None
        watches.all[self] = None

    @property
    @abstractmethod
    def is_loaded(self) -> bool: ...

    @abstractmethod
    def _apply(self, changes: KeyChanges) -> None: ...

    def begin(self) -> None:
        """Send the watch, unless the client is disconnected."""
        self.end()
        connection = self._core.channel.connection
        if connection is None:
            return

        try:
            require_keys(connection)
        except WaypostError as error:
            self.failed(error)
            return

        self._id = connection.next_id()
        self._watches.active[self._id] = self
        prefix = full_key(self.prefix, self._core.namespace.name)
        self._watches.send(wire.WATCH_KEYS, self._id, wire.encode(prefix))

    def end(self) -> None:
        """Forget the watch on the current connection."""
        self._watches.active.pop(self._id, None)
        self._id = 0
        self.is_live = False
        if self._retry is not None:
            self._retry.cancel()
        self._wake()

    def take(self, changes: KeyChanges) -> None:
        self.is_live = True
        self.error = None
        self._failures = 0
        self._apply(changes)
        self._wake()

    def failed(self, error: WaypostError) -> None:
        self.end()
        self.error = error
        self._failures += 1
        wait_s = _RETRY.wait_ms(self._failures, random(), error) / 1000
        self._retry = self._client_loop.loop.call_later(wait_s, self.begin)

    def close(self) -> None:
        if self._id:
            self._watches.send(wire.UNWATCH, self._id)
        self.is_closed = True
        self.end()
        self._watches.all.pop(self, None)

    @property
    def refusal(self) -> WaypostError | None:
        """The latest error, unless it is one that passes by itself."""
        return None if self.error is None or self.error.retryable else self.error

    async def wait_for_response(self) -> None:
        while self._id and not self.is_live:
            await self._changed.wait()

    async def _wait_until_loaded(self) -> None:
        """Wait for the first keys, for at most the client's timeout.

        Raises:
            Unavailable: The registry is unreachable, or has sent no snapshot in time.
            WaypostError: The registry has refused the watch.
        """
        channel = self._core.channel
        timeout_s = self._core.timeout_s
        try:
            async with asyncio.timeout(timeout_s):
                while not self.is_loaded:
                    if self.is_closed:
                        raise Unavailable(CLOSED)
                    if (refusal := self.refusal) is not None:
                        raise refusal.with_traceback(None)
                    if channel.connection is None:
                        await channel.connected()
                    else:
                        await self._changed.wait()
        except TimeoutError:
            if channel.connection is None:
                raise channel.unavailable() from None
            problem = f"Could not watch the keys under {self.prefix!r} within {timeout_s:g} s."
            raise Unavailable(channel.timeout_message(problem, self.error)) from None

    def _wake(self) -> None:
        self._changed.set()
        self._changed.clear()
