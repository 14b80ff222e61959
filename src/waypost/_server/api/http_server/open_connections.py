"""The open connections of one HTTP server, and the limits on their number.

The clients behind a proxy or an agent have one address, and a request shows its token only after it
has arrived. Refusing the newest connection would therefore let a flood lock out every tenant at
that address. The oldest idle connection is closed instead, which rarely has an active client.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Hashable
from operator import attrgetter
from typing import Final, Protocol

from waypost._server.api.http_server.app import AtOnce
from waypost._server.api.http_server.repeated import RepeatedRequests
from waypost._server.api.http_server.request import Request
from waypost._server.indexes import discard_from
from waypost._server.registry.auth.connections import ConnectionTracker
from waypost._server.transport.fd_limits import Files

# The maximum number of open HTTP connections. This limit bounds memory use on systems where the
# open-file limit is very high. It is twice the connections that a tenant may have by default.
CONNECTIONS_MAX: Final = 32_768

IDLE_FILES_DIVISOR: Final = 4  # Idle connections may use a quarter of the open-file limit.

# The number of changed connections at which the eviction order is updated. An update cannot be
# split, and this many connections take about a millisecond.
CHANGED_MAX: Final = 256

FULL: Final = "This node has reached its connection limit. Try another node."


class EvictionOrder[T]:
    """Groups of items, each ordered by the time of the latest ``touch``."""

    def __init__(self) -> None:
        self._groups: dict[Hashable, OrderedDict[T, None]] = {}
        self._keys: dict[T, Hashable] = {}

    def __len__(self) -> int:
        return len(self._keys)

    def __contains__(self, item: T) -> bool:
        return item in self._keys

    def size_of(self, key: Hashable) -> int:
        return len(self._groups.get(key, ()))

    def touch(self, key: Hashable, item: T) -> None:
        """Make an item the newest of a group, and remove it from any other group."""
        if self._keys.get(item) == key:
            self._groups[key].move_to_end(item)
        else:
            self.discard(item)
            self._keys[item] = key
            self._groups.setdefault(key, OrderedDict())[item] = None

    def discard(self, item: T) -> None:
        if (key := self._keys.pop(item, None)) is not None:
            discard_from(self._groups, key, item)

    def pop(self, key: Hashable = None) -> T:
        """Remove and return the oldest item of a group, by default of the largest group."""
        group = max(self._groups.values(), key=len) if key is None else self._groups[key]
        item = next(iter(group))
        self.discard(item)
        return item


class Dispatcher(Protocol):
    """The handler of the requests to an ``HttpServer``. See ``ApiDispatcher`` for the methods."""

    connection_tracker: ConnectionTracker

    def account_of(self, token: str, address: str) -> str: ...

    def at_once(self, request: Request) -> AtOnce: ...

    async def serve(self, request: Request) -> None: ...

    def close(self) -> None: ...

    def abandon(self) -> None: ...


class Closable(Protocol):
    """The methods of ``HttpConnection`` that decide whether to close it, and that close it."""

    active_at_s: float

    @property
    def idle_group(self) -> str | None: ...

    def close(self) -> None: ...

    def evict(self) -> None: ...

    def abort(self) -> None: ...


class HttpConnections:
    """The open connections of one server, and the state that they share."""

    def __init__(self, dispatcher: Dispatcher, files: Files) -> None:
        self.dispatcher = dispatcher
        self._files = files
        dispatcher.connection_tracker.capacities["http"] = CONNECTIONS_MAX
        self.open: dict[Closable, None] = {}
        self._idle = EvictionOrder[Closable]()  # The idle connections, by their `idle_group`.
        # The connections whose state has changed since `_idle` was updated. Every request changes
        # the order of `_idle`, but only `make_room` reads it, so updates in batches are cheaper.
        self.changed: set[Closable] = set()
        self.repeated = RepeatedRequests()
        self.is_closing = False

    def remove(self, connection: Closable) -> None:
        self.open.pop(connection, None)
        self.changed.discard(connection)
        self._idle.discard(connection)

    def note_change(self, connection: Closable) -> None:
        """Record that a connection was active, or that its ``idle_group`` is changing."""
        self.changed.add(connection)
        if len(self.changed) == CHANGED_MAX:
            # Update later, because the connection may be in the middle of changing its state.
            asyncio.get_running_loop().call_soon(self._update_order)

    def _update_order(self) -> None:
        for connection in sorted(self.changed, key=attrgetter("active_at_s")):
            group = connection.idle_group if connection in self.open else None
            if group is not None:
                self._idle.touch(group, connection)
            else:
                self._idle.discard(connection)
        self.changed.clear()

    def make_room(self, network: str = "") -> bool:
        """Return True if a client may connect. Close an idle connection if there are too many."""
        tracker = self.dispatcher.connection_tracker
        idle = self._idle
        self._update_order()

        is_full = len(self.open) >= CONNECTIONS_MAX
        is_network_full = (
            tracker.is_enforced and idle.size_of(network) >= tracker.limits.connections
        )
        if is_network_full:
            idle.pop(network).evict()
        elif idle and (is_full or self._has_too_many_idle()):
            idle.pop().evict()

        return len(self.open) < CONNECTIONS_MAX and self._files.admit("http")

    def _has_too_many_idle(self) -> bool:
        return len(self._idle) >= self._files.max // IDLE_FILES_DIVISOR
