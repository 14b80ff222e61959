"""Limit the memory of the responses that the connections of one tenant have not read yet.

A connection stops handling requests while it has unread responses, but thousands of connections
could each hold a large one. A response that several connections share is counted once.

Many responses are briefly unread when all consumers of a large service reconnect. Only the
connections that have stalled are therefore closed at first, and the others at a higher limit.
"""

import asyncio
from collections import Counter
from collections.abc import Hashable
from typing import Final

import msgspec

from waypost._server.tenants import SharedLimit

# The total size above which stalled connections are closed. It is enough for hundreds of suspended
# clients, which each leave about 100 KB unread.
STALLED_BYTES_MAX: Final = 32 << 20

# The total size above which any further connection with an unread response is closed. It leaves
# room for two responses of the maximum size.
UNREAD_BYTES_MAX: Final = 4 * STALLED_BYTES_MAX

# How long a connection may take to read its buffered data before it counts as stalled. A working
# client reads a megabyte in less time, even on a slow link.
STALLED_NS: Final = 2_000_000_000

# The size of the write buffer above which a connection counts, as in asyncio's flow control.
WRITE_BUFFER_BYTES: Final = 64 << 10


class _Reader(msgspec.Struct):
    """A connection's unread response, and the time since which the connection is behind."""

    since_ns: int
    response: Hashable


class _Charge(msgspec.Struct):
    """The size of a response, which counts toward the account of its first reader."""

    account: str
    size: int


class UnreadResponses:
    """The unread responses of one tenant, by connection."""

    def __init__(self) -> None:
        # The connections that have unread data, starting with the one that fell behind first.
        self._connections: dict[asyncio.WriteTransport, _Reader] = {}

        self._charges: dict[Hashable, _Charge] = {}  # The distinct unread responses.
        # The number of connections that have not read each response.
        self._reader_counts: Counter[Hashable] = Counter()
        self._bytes = SharedLimit(per_tenant=UNREAD_BYTES_MAX)

    @property
    def total(self) -> int:
        return self._bytes.total

    def add(
        self,
        transport: asyncio.WriteTransport,
        account: str,
        response: Hashable,
        size: int,
        now_ns: int,
    ) -> None:
        """Record a connection's unread data, and close the connection if there is no room.

        ``response`` is a key that is equal for the connections that share the data.
        """
        since_ns = now_ns
        reader = self._connections.get(transport)
        if reader is not None:  # The connection was already behind, with another response or size.
            since_ns = reader.since_ns
            self._release(reader.response)
        self._connections[transport] = _Reader(since_ns, response)
        self._reader_counts[response] += 1

        has_room = True
        if response not in self._charges:
            has_room = self._bytes.room(account) > 0
            self._charges[response] = _Charge(account, size)
            self._bytes.add(account, size)

        is_over_limit = self.total > UNREAD_BYTES_MAX or not has_room
        if is_over_limit and len(self._charges) > 1:  # A single response may have any size.
            self._close(transport)

    def remove(self, transport: asyncio.WriteTransport) -> None:
        """Stop counting a connection that has caught up or closed."""
        if transport in self._connections:
            self._release(self._connections.pop(transport).response)

    def close_stalled(self, now_ns: int) -> None:
        """Close stalled connections, oldest first, until the total is within the limit."""
        while self.total > STALLED_BYTES_MAX and len(self._charges) > 1:
            transport, reader = next(iter(self._connections.items()))
            if now_ns - reader.since_ns < STALLED_NS:
                return
            self._close(transport)

    def _close(self, transport: asyncio.WriteTransport) -> None:
        self.remove(transport)
        transport.abort()

    def _release(self, response: Hashable) -> None:
        """Remove one reader of a response, and stop counting the response after the last one."""
        self._reader_counts[response] -= 1
        if not self._reader_counts[response]:
            del self._reader_counts[response]
            charge = self._charges.pop(response)
            self._bytes.add(charge.account, -charge.size)


def write_to_tls(transport: asyncio.WriteTransport, data: bytes | bytearray) -> None:
    """Write to a TLS transport so that its flow control sees all of the data.

    A TLS transport passes a whole write on to the underlying socket transport, unless the socket
    transport is already paused. It does not report the data that waits there. Writing in small
    pieces pauses the socket transport early, so the rest stays in the TLS transport's own buffer.
    """
    if len(data) <= WRITE_BUFFER_BYTES:
        transport.write(data)
        return

    view = memoryview(data)
    for start in range(0, len(data), WRITE_BUFFER_BYTES):
        if not transport.is_closing():
            transport.write(view[start : start + WRITE_BUFFER_BYTES])
