"""A minimal gRPC server connection for Nacos's unary method and its bidirectional stream.

nghttp2 handles HTTP/2. This module adds gRPC's framing: a length prefix before each message, and a
status in the trailers.

The grpcio server is not used for two reasons. It hides the underlying connection, to which Nacos
sessions are tied. It also needs nine times the CPU time and three times the memory.

If a client does not read its responses, its further requests are buffered, up to a limit, instead
of being processed.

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

from waypost._server.registry.auth.connections import ClientInfo
from waypost._server.registry.auth.limits import UNFINISHED
from waypost._server.registry.auth.unread import WRITE_BUFFER_BYTES, write_to_tls
from waypost._server.runtime.scheduler import Priority, scheduler
from waypost.errors import ProtocolViolation, WaypostError

log = logging.getLogger("waypost.api.nacos")

CALLS_MAX: Final = 128
"""The limit on concurrent calls per connection. RFC 9113 recommends at least 100."""
UNSENT_BYTES_MAX: Final = 256 << 10
"""The number of unsent bytes above which a client is considered slow.

The server stops processing requests from a slow client, so that the send buffer does not keep
growing.
"""
_SMALL_BYTES: Final = 2_048
"""The size up to which a request in progress is only limited by ``CALLS_MAX``.

Ordinary registrations are smaller, so they avoid the cost of the accounting.
"""
_BATCH_SIZE: Final = 64
"""The number of socket reads to process before the responses are sent.

With a larger batch, the first request in the batch would wait longer for its response.
"""
_PARSED_AT_ONCE: Final = 16 << 10
"""The number of bytes to parse in one step. They hold about a hundred small requests."""
_UNARY: Final = (b":path", b"/Request/request")
_STREAM: Final = (b":path", b"/BiRequestStream/requestBiStream")
_HEADERS: Final = ((b":status", b"200"), (b"content-type", b"application/grpc"))
_OK: Final = ((b"grpc-status", b"0"),)
_UNIMPLEMENTED: Final = (*_HEADERS, (b"grpc-status", b"12"))
_PREFIX_BYTES: Final = 5
"""The size of a message's prefix: a one-byte compression flag and a four-byte length."""
_CONFIGURATION: Final = ngh2.Configuration(max_inbound_header_list_size=8_192)


class Stages:
    """Processes the data of all connections in batches, one stage at a time.

    The stages are parsing, handling and sending. Running one stage for many connections in a row
    keeps that stage's code in the CPU cache, whereas a system call after every request would evict
    the code. Under load, batching saves about a third of the CPU time.

    A stage never raises. An error closes only the connection that caused it.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._scheduler = scheduler()
        self._received: dict[str, deque[tuple[GrpcConnection, bytes]]] = {}
        """The chunks that wait to be parsed, by the account that the scheduler charges for them."""
        self._sending: dict[GrpcConnection, None] = {}

    def receive(self, connection: "GrpcConnection", account: str, data: bytes) -> None:
        if account not in self._received:
            self._received[account] = deque()
            self._defer(account)
        self._received[account].append((connection, data))

    def _defer(self, account: str) -> None:
        self._scheduler.defer(partial(self._handle_some, account), Priority.URGENT, account)

    def send(self, connection: "GrpcConnection") -> None:
        if not self._sending:
            self._loop.call_soon(self._send_all)
        self._sending[connection] = None

    def _handle_some(self, account: str) -> None:
        received = self._received[account]
        while received:
            group = list[tuple[GrpcConnection, bytes]]()
            size = 0
            while received and len(group) < _BATCH_SIZE and size < _PARSED_AT_ONCE:
                connection, data = received.popleft()
                group.append((connection, data))
                size += len(data)

            for connection, data in group:
                connection.parse(data)
            for connection, _ in group:
                connection.take_events()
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

    ``data_received`` queues the bytes in ``Stages``, which later calls ``parse``, ``take_events``,
    ``serialize`` and ``write`` in that order. A call is identified by its HTTP/2 stream id.
    """

    def __init__(self, clock: Callable[[], int], stages: Stages) -> None:
        self._stages = stages
        self._clock = clock
        self.last_contact_ns = clock()
        self.is_closed = False

        self._http2 = ngh2.Connection(ngh2.Role.SERVER, _CONFIGURATION)
        self._stream = 0
        """The HTTP/2 stream id of the bidirectional stream, or 0 until the client opens it."""
        self._expected: set[int] = set()
        """The HTTP/2 stream ids of the calls that can still receive a message from the client."""
        self._unread: dict[int, bytearray] = {}
        """The buffered bytes of incomplete or deferred messages, by call id."""
        self._is_paused = False
        """True while the transport's send buffer is full. Reading is paused for that time."""
        self._unparsed = 0
        """The number of chunks that are queued in ``Stages``."""
        self._account = ""
        """The account of those chunks. It changes only while none is queued, to keep the order."""
        self._is_throttled = False
        """True if reading is paused until the queued chunks have been parsed."""
        self._handling: dict[int, int] = {}
        """The sizes of the large messages whose calls have no response yet, by call id."""
        self.client_info: ClientInfo

    @abstractmethod
    def call_received(self, call: int, message: bytes) -> None:
        """Handle a unary call. The subclass must call ``respond`` now or later."""

    @abstractmethod
    def message_received(self, message: bytes) -> None:
        """Handle a message from the bidirectional stream."""

    @abstractmethod
    def hold_unread(self, size: int) -> None:
        """Record that ``size`` bytes of requests are buffered for this connection.

        Raise an error if ``size`` exceeds the limit.
        """

    # Sending

    def is_slow(self) -> bool:
        """Return True if the client is reading too slowly to be sent more data."""
        if self.is_closed:
            return True
        if not self._is_paused and self._http2.queued_body_size() > UNSENT_BYTES_MAX:
            self.write(self.serialize())
            if self._http2.queued_body_size() > UNSENT_BYTES_MAX:
                return True
        return self._is_paused

    def respond(self, call: int, message: bytes) -> None:
        http2 = self._http2
        if self._handling:
            size = self._handling.pop(call, 0)
            if size:
                self.client_info.hold_more(UNFINISHED, -size)

        try:
            http2.send_response(call, _HEADERS)
            http2.send_data(call, len(message).to_bytes(_PREFIX_BYTES) + message)
            http2.send_trailers(call, _OK)
        except ngh2.NGH2Error:
            return  # The client has canceled the call, so discard the response.
        self._stages.send(self)

    def push(self, message: bytes) -> None:
        """Send a message on the bidirectional stream."""
        try:
            self._http2.send_data(self._stream, len(message).to_bytes(_PREFIX_BYTES) + message)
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
            unsent = self._http2.queued_body_size() + self._transport.get_write_buffer_size()
            self.client_info.note_unread(unsent if unsent > WRITE_BUFFER_BYTES else 0)

    def fail(self, error: Exception) -> None:
        """Log an error that this connection caused, and close the connection."""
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
        self._is_paused = True
        self._transport.pause_reading()

    def resume_writing(self) -> None:
        self._is_paused = False
        self._transport.resume_reading()
        self._stages.send(self)
        self.data_received(b"")  # Deliver the messages that were buffered in the meantime.

    def data_received(self, data: bytes) -> None:
        self.last_contact_ns = self._clock()
        if not self._unparsed:
            self._account = self.client_info.account
        # Empty data also queues a step, which delivers the buffered messages.
        for at in range(0, len(data) or 1, _PARSED_AT_ONCE):
            self._unparsed += 1
            self._stages.receive(self, self._account, data[at : at + _PARSED_AT_ONCE])

        if self._unparsed > 1 and not self.is_closed:
            self._is_throttled = True
            self._transport.pause_reading()

    def parse(self, data: bytes) -> None:
        self._unparsed -= 1
        try:
            if self._is_throttled and not self._unparsed:
                self._is_throttled = False
                if not (self._is_paused or self._transport.is_closing()):
                    self._transport.resume_reading()
            self._http2.receive_data(data)
            if self._http2.want_write:
                self._stages.send(self)
        except Exception as error:  # noqa: BLE001 - the other connections must go on
            self.fail(error)

    def take_events(self) -> None:
        try:
            self._take_events()
            if self._unread and not self.is_closed:
                self._take_unread()
        except Exception as error:  # noqa: BLE001 - the other connections must go on
            self.fail(error)

    def _take_events(self) -> None:
        for event in self._http2.events():
            if type(event) is ngh2.DataReceived:
                self._take_data(event.stream_id, event.data)
                if event.stream_id == self._stream and event.end_stream:
                    self.close()
            elif type(event) is ngh2.RequestReceived:
                if _UNARY in event.headers:
                    self._expected.add(event.stream_id)
                else:
                    self._open_stream(event)
            elif type(event) is ngh2.StreamClosed:
                if event.stream_id == self._stream:
                    self.close()
                self._expected.discard(event.stream_id)
            elif type(event) is ngh2.ConnectionClosed:
                self.close()

    def _open_stream(self, request: ngh2.RequestReceived) -> None:
        self._stages.send(self)
        if _STREAM not in request.headers:
            self._http2.send_response(request.stream_id, _UNIMPLEMENTED, end_stream=True)
            return

        if self._stream:
            raise ProtocolViolation(
                "The connection already has a bidirectional stream. Configure any proxy to "
                "forward TCP instead of gRPC."
            )

        self._stream = request.stream_id
        self._expected.add(self._stream)
        self._http2.send_response(self._stream, _HEADERS)

    def _take_data(self, call: int, data: bytes) -> None:
        if call not in self._expected:
            return
        # The compression flag is the prefix's first byte, so the whole prefix equals the length
        # only if the message is not compressed.
        is_one_message = int.from_bytes(data[:_PREFIX_BYTES]) == len(data) - _PREFIX_BYTES
        if is_one_message and not self._unread and not self.is_slow():
            self._deliver(call, data[_PREFIX_BYTES:])
        else:
            self._unread.setdefault(call, bytearray()).extend(data)

    def _take_unread(self) -> None:
        """Deliver one step of the buffered messages, and queue another step if more may remain."""
        room = 2 * _PARSED_AT_ONCE  # A step delivers more than it receives, so a backlog shrinks.
        for call, unread in list(self._unread.items()):
            while room > 0 and unread and call in self._expected and not self.is_slow():
                is_compressed = unread[0]
                if is_compressed:
                    raise ProtocolViolation(
                        "Compressed messages are not supported. Turn off compression in the client."
                    )

                end = _PREFIX_BYTES + int.from_bytes(unread[:_PREFIX_BYTES])
                if len(unread) < end:
                    break
                self._deliver(call, bytes(unread[_PREFIX_BYTES:end]))
                del unread[:end]
                room -= end

            if not unread or call not in self._expected:
                del self._unread[call]

        self.hold_unread(sum(map(len, self._unread.values())))
        if room <= 0 and self._unread and not self._unparsed:
            self.data_received(b"")

    def _deliver(self, call: int, message: bytes) -> None:
        if self.is_closed:
            return
        if call == self._stream:
            self.message_received(message)
        else:
            self._expected.remove(call)
            if len(message) > _SMALL_BYTES:
                self.client_info.hold_more(UNFINISHED, len(message))
                self._handling[call] = len(message)
            self.call_received(call, message)
