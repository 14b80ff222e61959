"""DNS over TCP (RFC 7766). Replies to pipelined queries may be sent out of order.

A connection is closed after ``IDLE_S`` without a query, and reading pauses while the client is not
reading its replies. New connections are rejected when the node is short of file descriptors. Above
``CONNECTIONS_MAX``, the client network with the most connections loses its least recently used one.
"""

import asyncio
import struct
from collections import Counter
from collections.abc import Callable
from typing import Any, Final, cast

from waypost._server.api.dns.message import HEADER
from waypost._server.api.dns.metrics import DnsMetrics
from waypost._server.registry.auth.connections import ClientInfo, ConnectionTracker
from waypost._server.registry.auth.limits import UNFINISHED
from waypost._server.runtime.scheduler import Priority, scheduler
from waypost.errors import Overloaded

# An idle connection is closed after this time. RFC 7766, section 6.2.3 recommends a timeout on the
# order of seconds.
IDLE_S: Final = 30.0

# The maximum number of TCP connections. Most queries use UDP, so a low limit is enough and leaves
# file descriptors for the other APIs.
CONNECTIONS_MAX: Final = 1_000

_LENGTH: Final = struct.Struct("!H")


class DnsConnection(asyncio.Protocol):
    def __init__(
        self,
        connections: set[DnsConnection],
        answer: Callable[[DnsConnection, bytes], None],
        counts: DnsMetrics,
        connection_tracker: ConnectionTracker,
    ) -> None:
        self._all = connections  # All open DNS connections, including this one.
        self._connection_tracker = connection_tracker
        self._client_info: ClientInfo
        self._network = ""
        self._answer = answer
        self._counts = counts
        self._buffer = bytearray()
        self._is_write_paused = False
        self._is_held = False  # True between `hold` and `release`, while a reply is being built.
        self._transport: asyncio.Transport
        self._timer: asyncio.TimerHandle
        self.peer: tuple[Any, ...] = ()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self.peer = transport.get_extra_info("peername")
        self._client_info = self._connection_tracker.enter_by("dns", transport)
        self._network = self._connection_tracker.accounts.network_of(self._client_info.address)

        if len(self._all) >= CONNECTIONS_MAX:
            self._remove_idlest().abort()
        elif not self._connection_tracker.files.admit("dns"):
            self._transport.close()

        self._all.add(self)
        self._start_idle_timer()

    def _remove_idlest(self) -> DnsConnection:
        """Remove the largest network's longest idle connection from ``_all``, and return it."""
        counts = Counter(connection._network for connection in self._all)
        largest_network, _ = counts.most_common(1)[0]
        candidates = [
            connection for connection in self._all if connection._network == largest_network
        ]
        oldest = min(candidates, key=lambda connection: connection._timer.when())

        self._all.remove(oldest)
        return oldest

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self._client_info.leave()
        self._timer.cancel()
        self._all.discard(self)

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        self._answer_all()

    def pause_writing(self) -> None:
        """Stop reading queries, because the client is not reading its replies."""
        self._is_write_paused = True
        self._client_info.note_unread(self._transport.get_write_buffer_size())
        self._transport.pause_reading()

    def resume_writing(self) -> None:
        self._is_write_paused = False
        self._client_info.note_unread(0)
        self._answer_all()

    def hold(self) -> None:
        """Answer no further queries until ``release`` is called."""
        self._is_held = True

    def release(self) -> None:
        """Continue with the next query in a later time slice."""
        self._is_held = False
        scheduler().defer(self._answer_all, Priority.INPUT)

    def _answer_all(self) -> None:
        """Answer buffered queries until the time slice ends or the write buffer fills up."""
        if self._transport.is_closing():
            return

        data = self._buffer
        slices = scheduler()
        at = 0
        count = 0
        while not (self._is_write_paused or self._is_held):
            query = _query_at(data, at)
            if query is None or not slices.has_time():
                break
            if len(query) < HEADER.size:
                self._counts.ignored += 1
                self.abort()
                return
            at += _LENGTH.size + len(query)
            count += 1
            self._answer(self, query)

        del data[:at]
        try:
            # Count the unanswered input toward the client's memory limit.
            self._client_info.set_bytes(UNFINISHED, len(data))
        except Overloaded:
            self.abort()

        if count:
            self._timer.cancel()
            self._start_idle_timer()

        if self._is_write_paused or self._transport.is_closing():
            return
        if self._is_held:
            self._transport.pause_reading()
        elif _query_at(data, 0) is not None:  # The time slice has ended before this query.
            self._transport.pause_reading()
            slices.defer(self._answer_all, Priority.INPUT)
        else:
            self._transport.resume_reading()

    def send(self, reply: bytes) -> None:
        """Send a reply with its length prefix."""
        if not self._transport.is_closing():
            self._counts.by_tcp.count(reply)
            self._transport.write(_LENGTH.pack(len(reply)) + reply)

    def abort(self) -> None:
        self._transport.abort()

    def _start_idle_timer(self) -> None:
        # Use abort() instead of close(). close() waits until the write buffer is flushed, which
        # never happens if the client has stopped reading.
        self._timer = asyncio.get_running_loop().call_later(IDLE_S, self.abort)


def _query_at(data: bytearray, at: int) -> bytes | None:
    """Return the query at offset ``at``, or None if it is incomplete."""
    if len(data) - at < _LENGTH.size:
        return None
    (length,) = _LENGTH.unpack_from(data, at)
    begin = at + _LENGTH.size
    return bytes(data[begin : begin + length]) if len(data) >= begin + length else None
