"""A minimal gRPC server connection for Nacos's unary method and its bidirectional stream.

nghttp2 handles HTTP/2. This module adds gRPC's framing: a length prefix before each message, and a
status in the trailers.

The grpcio server is not used for two reasons. It hides the underlying connection, to which Nacos
sessions are tied. It also needs nine times the CPU time and three times the memory.

The proxy's ``h2_server`` is not used either. Its objects for each stream and message make a query
about a third more expensive. It also saves no code here, because the accounts' turns and the limits
would have to replace its batching and its settings.

If a client does not read its responses, its further requests are buffered, up to a limit, instead
of being processed.

The data of all connections is processed in batches, one stage at a time: parsing, handling and
sending. Running one stage for many connections in a row keeps that stage's code in the CPU cache,
whereas a system call after every request would evict the code. Under load, batching saves about a
third of the CPU time.

Source: ``doc/PROTOCOL-HTTP2.md`` in the gRPC repository.
"""

import asyncio
import logging
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, cast

import ngh2

from waypost._base.net.http.grpc import CONTENT_TYPE, OK_TRAILER, PREFIX_BYTES, STATUS, with_prefix
from waypost._server.registry.auth.connections import ClientInfo
from waypost._server.registry.auth.limits import UNFINISHED
from waypost._server.registry.auth.unread import WRITE_BUFFER_BYTES, write_to_tls
from waypost._server.runtime.scheduler import Priority, scheduler
from waypost.errors import ProtocolViolation, WaypostError

log = logging.getLogger("waypost.api.nacos")

# The number of socket reads to process before the responses are sent. With a larger batch, the
# first request in the batch would wait longer for its response.
_BATCH_SIZE: Final = 64

# The number of bytes to parse in one step. They hold about a hundred small requests.
CHUNK_BYTES: Final = 16 << 10

# The limit on concurrent calls per connection. RFC 9113 recommends at least 100.
CALLS_MAX: Final = 128

# The number of unsent bytes above which a client is considered slow. The server stops processing
# requests from a slow client, so that the send buffer does not keep growing.
UNSENT_BYTES_MAX: Final = 256 << 10

# The size above which a request counts toward the client's memory limit until its response.
# Ordinary registrations are smaller, so they avoid the cost of this accounting.
_SMALL_BYTES: Final = 2_048

_UNARY_PATH: Final = (b":path", b"/Request/request")
_BIDI_PATH: Final = (b":path", b"/BiRequestStream/requestBiStream")
_HEADERS: Final = ((b":status", b"200"), (b"content-type", CONTENT_TYPE))
_OK_TRAILERS: Final = (OK_TRAILER,)
_UNIMPLEMENTED: Final = (*_HEADERS, (STATUS, b"12"))
_CONFIGURATION: Final = ngh2.Configuration(max_inbound_header_list_size=8_192)


class Stages:
    """Queues the connections' input and output, and runs the stages.

    Input is queued by account. The scheduler lets the accounts take turns, so that one client
    cannot delay the others. A stage never raises: an error closes only its connection.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._scheduler = scheduler()
        # The chunks that wait to be parsed, by account.
        self._received: dict[str, deque[tuple[GrpcConnection, bytes]]] = {}
        # An ordered set of the connections that may have output.
        self._sending: dict[GrpcConnection, None] = {}

    def receive(self, connection: GrpcConnection, account: str, data: bytes) -> None:
        """Queue a chunk of at most ``CHUNK_BYTES`` to be parsed and handled."""
        if account not in self._received:
            self._received[account] = deque()
            self._defer(account)
        self._received[account].append((connection, data))

    def _defer(self, account: str) -> None:
        self._scheduler.defer(partial(self._handle_some, account), Priority.URGENT, account)

    def send(self, connection: GrpcConnection) -> None:
        """Make sure that a connection's pending output is sent soon."""
        if not self._sending:
            self._loop.call_soon(self._send_all)
        self._sending[connection] = None

    def _handle_some(self, account: str) -> None:
        """Process an account's chunks in batches, until none remain or the time slice is over."""
        received = self._received[account]
        while received:
            batch = list[tuple[GrpcConnection, bytes]]()
            size = 0
            while received and len(batch) < _BATCH_SIZE and size < CHUNK_BYTES:
                connection, data = received.popleft()
                batch.append((connection, data))
                size += len(data)

            for connection, data in batch:
                connection.parse(data)
            for connection, _ in batch:
                connection.handle_events()
            self._send_all()

            if received and not self._scheduler.has_time():
                self._defer(account)
                return
        del self._received[account]

    def _send_all(self) -> None:
        sending = self._sending
        self._sending = {}
        outputs = [(connection, connection.serialize()) for connection in sending]
        for connection, data in outputs:
            connection.write(data)


class GrpcConnection(asyncio.Protocol, ABC):
    """The server side of a gRPC connection. Subclasses interpret the messages.

    A gRPC call is identified by its HTTP/2 stream id. A client makes many unary calls, and one
    long-lived call for the bidirectional stream.

    ``data_received`` only queues chunks in ``Stages``, which later calls ``parse``,
    ``handle_events``, ``serialize`` and ``write`` in that order. A complete message is normally
    delivered to the subclass at once. It waits in ``_undelivered`` if it is incomplete, if other
    messages are waiting, or if the client is slow.

    ``_update_reading`` pauses and resumes reading from the socket.
    """

    def __init__(self, clock: Callable[[], int], stages: Stages) -> None:
        self._stages = stages
        self._clock = clock
        self.last_contact_ns = clock()
        self.is_closed = False

        self._http2 = ngh2.Connection(ngh2.Role.SERVER, _CONFIGURATION)

        # The HTTP/2 stream id of the bidirectional stream, or 0 until the client opens it.
        self._bidi_stream = 0

        # The stream ids of the calls that can still receive a message from the client.
        self._receiving_calls: set[int] = set()
        # The bytes of incomplete or deferred messages, by call id.
        self._undelivered: dict[int, bytearray] = {}
        self._is_send_buffer_full = False
        self._queued_chunks = 0

        # The scheduler account under which this connection's chunks are queued. It changes only
        # while no chunk is queued, so that the chunks stay in order.
        self._account = ""

        # True from the time that several chunks are queued until all of them have been parsed.
        self._has_parsing_backlog = False
        # The sizes of the large messages whose calls have no response yet, by call id.
        self._large_call_sizes: dict[int, int] = {}
        self.client_info: ClientInfo

    @abstractmethod
    def call_received(self, call: int, message: bytes) -> None:
        """Handle a unary call. The subclass must call ``respond`` now or later."""

    @abstractmethod
    def message_received(self, message: bytes) -> None:
        """Handle a message from the bidirectional stream."""

    @abstractmethod
    def hold_undelivered(self, size: int) -> None:
        """Record that ``_undelivered`` now holds ``size`` bytes. Raise if that is too much."""

    # Sending

    def is_slow_after_flush(self) -> bool:
        """Return True if the client is reading too slowly to be sent more data.

        If much data is queued, first flush it to the socket, because it may only be waiting for
        ``Stages`` and not for the client.
        """
        if self.is_closed:
            return True
        if not self._is_send_buffer_full and self._http2.queued_body_size() > UNSENT_BYTES_MAX:
            self.write(self.serialize())
            if self._http2.queued_body_size() > UNSENT_BYTES_MAX:
                return True
        return self._is_send_buffer_full

    def respond(self, call: int, message: bytes) -> None:
        http2 = self._http2
        if self._large_call_sizes:
            # A large request stops counting toward the client's memory limit when it is answered.
            size = self._large_call_sizes.pop(call, 0)
            if size:
                self.client_info.add_bytes(UNFINISHED, -size)

        try:
            http2.send_response(call, _HEADERS)
            http2.send_data(call, with_prefix(message))
            http2.send_trailers(call, _OK_TRAILERS)
        except ngh2.NGH2Error:
            return  # The client has canceled the call, so discard the response.
        self._stages.send(self)

    def push(self, message: bytes) -> None:
        try:
            self._http2.send_data(self._bidi_stream, with_prefix(message))
        except ngh2.NGH2Error:
            self.close()
        self._stages.send(self)

    def ping(self) -> None:
        try:
            self._http2.ping()
        except ngh2.NGH2Error:
            self.close()
        self._stages.send(self)

    def close(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            self.write(self.serialize())
            self._transport.abort()

    def serialize(self) -> bytes:
        try:
            return self._http2.data_to_send()
        except Exception as error:  # noqa: BLE001 - the other connections must go on
            self.fail(error)
            return b""

    def write(self, data: bytes) -> None:
        if data and not self._transport.is_closing():
            write_to_tls(self._transport, data)
        if not self.is_closed:
            # Report a backlog of responses that the client has not read yet.
            unsent = self._http2.queued_body_size() + self._transport.get_write_buffer_size()
            self.client_info.note_unread(unsent if unsent > WRITE_BUFFER_BYTES else 0)

    def fail(self, error: Exception) -> None:
        if isinstance(error, ngh2.NGH2Error | WaypostError):
            log.debug("closing %s: %s", self._transport.get_extra_info("peername"), error)
        else:
            log.error("Unexpected error on a Nacos gRPC connection.", exc_info=error)
        self.client_info.is_dropped = True
        self.close()

    # Receiving

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._http2.initiate_connection({ngh2.Setting.MAX_CONCURRENT_STREAMS: CALLS_MAX})
        self._stages.send(self)

    def pause_writing(self) -> None:
        self._is_send_buffer_full = True
        self._update_reading()

    def resume_writing(self) -> None:
        self._is_send_buffer_full = False
        self._update_reading()
        self._stages.send(self)
        self._schedule_delivery()

    def _update_reading(self) -> None:
        """Read from the socket only while neither the output nor the input is backed up."""
        if self._transport.is_closing():
            return
        if self._is_send_buffer_full or self._has_parsing_backlog:
            self._transport.pause_reading()
        else:
            self._transport.resume_reading()

    def _schedule_delivery(self) -> None:
        """Make ``Stages`` deliver buffered messages soon, even if the client sends nothing more."""
        self.data_received(b"")  # Every chunk leads to ``handle_events``, even an empty one.

    def data_received(self, data: bytes) -> None:
        self.last_contact_ns = self._clock()
        if not self._queued_chunks:
            self._account = self.client_info.account

        chunks = [data] if len(data) <= CHUNK_BYTES else _split_into_chunks(data)
        for chunk in chunks:
            self._queued_chunks += 1
            self._stages.receive(self, self._account, chunk)

        if self._queued_chunks > 1 and not self.is_closed:
            self._has_parsing_backlog = True
            self._update_reading()

    def parse(self, data: bytes) -> None:
        """Turn received bytes into HTTP/2 events, for ``handle_events``."""
        self._queued_chunks -= 1
        try:
            if self._has_parsing_backlog and not self._queued_chunks:
                self._has_parsing_backlog = False
                self._update_reading()
            self._http2.receive_data(data)
            if self._http2.want_write:
                self._stages.send(self)
        except Exception as error:  # noqa: BLE001 - the other connections must go on
            self.fail(error)

    def handle_events(self) -> None:
        try:
            self._dispatch_events()
            if self._undelivered and not self.is_closed:
                self._deliver_buffered()
        except Exception as error:  # noqa: BLE001 - the other connections must go on
            self.fail(error)

    def _dispatch_events(self) -> None:
        for event in self._http2.events():
            if type(event) is ngh2.DataReceived:
                self._receive_call_data(event.stream_id, event.data)
                if event.stream_id == self._bidi_stream and event.end_stream:
                    self.close()
            elif type(event) is ngh2.RequestReceived:
                if _UNARY_PATH in event.headers:
                    self._receiving_calls.add(event.stream_id)
                else:
                    self._open_stream(event)
            elif type(event) is ngh2.StreamClosed:
                if event.stream_id == self._bidi_stream:
                    self.close()
                self._receiving_calls.discard(event.stream_id)
            elif type(event) is ngh2.ConnectionClosed:
                self.close()

    def _open_stream(self, request: ngh2.RequestReceived) -> None:
        """Accept the bidirectional stream, or reject a call to an unknown method."""
        self._stages.send(self)
        if _BIDI_PATH not in request.headers:
            self._http2.send_response(request.stream_id, _UNIMPLEMENTED, end_stream=True)
            return

        if self._bidi_stream:
            raise ProtocolViolation(
                "The connection already has a bidirectional stream. Configure any proxy to "
                "forward TCP instead of gRPC."
            )

        self._bidi_stream = request.stream_id
        self._receiving_calls.add(self._bidi_stream)
        self._http2.send_response(self._bidi_stream, _HEADERS)

    def _receive_call_data(self, call: int, data: bytes) -> None:
        if call not in self._receiving_calls:
            return
        # Usually the data is exactly one uncompressed message, which needs no buffering.
        is_one_message = int.from_bytes(data[:PREFIX_BYTES]) == len(data) - PREFIX_BYTES
        if is_one_message and not self._undelivered and not self.is_slow_after_flush():
            self._deliver(call, data[PREFIX_BYTES:])
        else:
            self._undelivered.setdefault(call, bytearray()).extend(data)

    def _deliver_buffered(self) -> None:
        """Deliver some buffered messages, and schedule another round if more may remain."""
        # Each chunk triggers one round. Deliver more than a chunk holds, so that a backlog shrinks.
        budget_bytes = 2 * CHUNK_BYTES
        for call, buffer in list(self._undelivered.items()):
            while budget_bytes > 0 and buffer and call in self._receiving_calls:
                if self.is_slow_after_flush():
                    break

                is_compressed = buffer[0]
                if is_compressed:
                    raise ProtocolViolation(
                        "Compressed messages are not supported. Turn off compression in the client."
                    )

                end = PREFIX_BYTES + int.from_bytes(buffer[:PREFIX_BYTES])
                if len(buffer) < end:
                    break  # The message is incomplete.
                self._deliver(call, bytes(buffer[PREFIX_BYTES:end]))
                del buffer[:end]
                budget_bytes -= end

            if not buffer or call not in self._receiving_calls:
                del self._undelivered[call]

        self.hold_undelivered(sum(map(len, self._undelivered.values())))
        needs_another_round = budget_bytes <= 0 and self._undelivered
        if needs_another_round and not self._queued_chunks:
            self._schedule_delivery()

    def _deliver(self, call: int, message: bytes) -> None:
        if self.is_closed:
            return
        if call == self._bidi_stream:
            self.message_received(message)
        else:
            self._receiving_calls.remove(call)
            if len(message) > _SMALL_BYTES:
                self.client_info.add_bytes(UNFINISHED, len(message))
                self._large_call_sizes[call] = len(message)
            self.call_received(call, message)


def _split_into_chunks(data: bytes) -> list[bytes]:
    return [data[start : start + CHUNK_BYTES] for start in range(0, len(data), CHUNK_BYTES)]
