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

from waypost._server.tenants import SharedLimit

STALLED_BYTES_MAX: Final = 32 << 20
"""The total size above which stalled connections are closed.

It is enough for hundreds of suspended clients, which each leave about 100 KB unread.
"""
UNREAD_BYTES_MAX: Final = 4 * STALLED_BYTES_MAX
"""The total size above which any further connection with an unread response is closed.

It leaves room for two responses of the maximum size.
"""
STALLED_NS: Final = 2_000_000_000
"""How long a connection may take to read its buffered data before it counts as stalled.

A working client reads a megabyte in less time, even on a slow link.
"""
WRITE_BUFFER_BYTES: Final = 64 << 10
"""The size of the write buffer above which a connection counts, as in asyncio's flow control."""


class UnreadResponses:
    """The unread responses of one tenant, by connection."""

    def __init__(self) -> None:
        self._connections: dict[asyncio.WriteTransport, tuple[int, Hashable]] = {}
        """The time since which each connection is behind, and its response, oldest first."""
        self._sizes: dict[Hashable, tuple[str, int]] = {}
        """The account of each response's first reader, and the size of the response."""
        self._readers: Counter[Hashable] = Counter()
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
        since_ns, before = self._connections.get(transport, (now_ns, None))
        if before is not None:
            self._release(before)
        self._connections[transport] = since_ns, response
        self._readers[response] += 1

        has_room = True
        if response not in self._sizes:
            has_room = self._bytes.room(account) > 0
            self._sizes[response] = account, size
            self._bytes.add(account, size)

        if (self.total > UNREAD_BYTES_MAX or not has_room) and len(self._sizes) > 1:
            self._close(transport)

    def remove(self, transport: asyncio.WriteTransport) -> None:
        """Stop counting a connection that has caught up or closed."""
        if transport in self._connections:
            _, response = self._connections.pop(transport)
            self._release(response)

    def close_stalled(self, now_ns: int) -> None:
        """Close stalled connections, oldest first, until the total is within the limit."""
        while self.total > STALLED_BYTES_MAX and len(self._sizes) > 1:
            transport, (since_ns, _) = next(iter(self._connections.items()))
            if now_ns - since_ns < STALLED_NS:
                return
            self._close(transport)

    def _close(self, transport: asyncio.WriteTransport) -> None:
        self.remove(transport)
        transport.abort()

    def _release(self, response: Hashable) -> None:
        self._readers[response] -= 1
        if not self._readers[response]:
            del self._readers[response]
            account, size = self._sizes.pop(response)
            self._bytes.add(account, -size)


def write_to_tls(transport: asyncio.WriteTransport, data: bytes | bytearray) -> None:
    """Write to a TLS transport so that its flow control sees all of the data.

    A TLS transport passes a whole write to the socket's transport unless that one is already
    paused, and does not report the data that waits there.
    """
    if len(data) <= WRITE_BUFFER_BYTES:
        transport.write(data)
        return

    view = memoryview(data)
    for start in range(0, len(data), WRITE_BUFFER_BYTES):
        if not transport.is_closing():
            transport.write(view[start : start + WRITE_BUFFER_BYTES])
