"""The frames, the flow control and the limits that both sides of HTTP/2 share (RFC 9113).

nghttp2 validates the frames and the messages, and ends a connection that floods it with resets,
pings, settings or empty frames. Its wrapper ``ngh2`` stays inside the ``h2_*`` modules, which are
imported only when a connection needs them.

A connection always reads. A stream pauses its peer by withholding window updates, so it holds at
most one window of data and never delays another stream.
"""

import asyncio
from abc import abstractmethod
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, final

import ngh2
from ngh2 import ErrorCode, NGH2Error, Setting

from waypost._net.connection import BatchedConnection, Connections
from waypost._net.http.h2_headers import HeaderFilter, has_too_long, size_of, with_short_status
from waypost._net.http.stream import (
    CLOSED,
    FIELDS_MAX,
    HEAD_BYTES_MAX,
    HTTP2_PREFACE,
    REFUSED,
    Head,
    Header,
    Part,
    Receiver,
    StreamError,
    error_of_loss,
)
from waypost._net.tunnel import TunnelEnd

STREAMS_MAX: Final = 4_096
"""The limit on a connection's streams. Their windows together fill half of the largest window."""
WINDOW_BYTES: Final = 256 << 10
"""The window of a stream. It allows over 100 MB/s with a round trip of one millisecond."""
_CONNECTION_WINDOW_BYTES: Final = 2**31 - 1
"""The largest window, so that stalled streams cannot use it up."""
_PARSED_BYTES: Final = 4_096
"""How much input is parsed at once. One byte can stand for a header of 4 KiB (RFC 7541)."""
_CONFIGURATION: Final = ngh2.Configuration(
    auto_window_update=False,
    # The default of 33 resets a second would disconnect a busy caller whose calls time out.
    stream_reset_rate_limit=(10_000, 1_000),
    max_inbound_header_list_size=HEAD_BYTES_MAX,
    max_inbound_header_count=FIELDS_MAX,
    max_send_header_block_length=2 * HEAD_BYTES_MAX,  # A proxy adds headers of its own.
    max_continuations=HEAD_BYTES_MAX >> 14,  # A frame holds 16 KiB.
)
_HEADS_BYTES_MAX: Final = 8_192 * STREAMS_MAX
"""The limit on the headers of all open streams, which compression makes cheap for a peer to send.

It gives each stream the 8 KiB that gRPC allows by default.
"""
UNCOUNTED_STREAMS: Final = _HEADS_BYTES_MAX // HEAD_BYTES_MAX
"""The number of open streams up to which a connection does not call ``count_head``.

So few streams stay within ``_HEADS_BYTES_MAX`` even if each has the largest possible head.
"""
_PING_ACK: Final = b"\x00\x00\x08\x06\x01"
"""The start of the frame that acknowledges a ping: the length 8, the type PING and the flag ACK."""
_PING_BYTES: Final = 17
_PING_ACK_S: Final = 0.05
"""How long the acknowledgment of a ping waits for other output.

gRPC pings after each message to estimate the bandwidth, which would double the number of writes.
"""
_TOO_LONG: Final = StreamError("invalid", "a header exceeds 64 KiB")


class _TooLargeError(Exception):
    """Headers or trailers exceed the limit that the peer has announced."""


class Http2Connection(BatchedConnection):
    """Collects each stream's frames into parts, and writes the frames of all streams together.

    ``_collect`` stores the input in its stream and adds the stream to ``changed``. ``deliver``
    later passes that input to the receivers. Output waits in nghttp2 until ``write``.

    A stream with too much unsent data is *full*, and its sender waits. An event that may let the
    data leave adds the stream to ``unblocked``. The next ``write`` adds those streams to
    ``changed``, so that ``Http2Stream.deliver`` resumes each sender whose data has left.

    ``changed``, ``full`` and ``unblocked`` are dicts that serve as ordered sets.
    """

    # CPython stores at most 30 ordinary attributes compactly. With more, every access is slower.
    __slots__ = (
        "_ack_timer", "changed", "error", "filter", "full", "head_bytes_max", "heads_size", "http2",
        "streams", "unblocked", "will_write",
    )  # fmt: skip

    def __init__(self, open_connections: Connections, role: ngh2.Role) -> None:
        super().__init__(open_connections)
        self.http2 = ngh2.Connection(role, _CONFIGURATION)
        self.streams: dict[int, Http2Stream] = {}
        self.changed: dict[Http2Stream, None] = {}
        """The streams that have something to deliver."""
        self.full: dict[Http2Stream, None] = {}
        self.unblocked: dict[Http2Stream, None] = {}
        """The full streams that may no longer be full after the next write."""
        self.error: StreamError | None = None
        """The reason why the connection has ended."""
        self.will_write = False
        """Whether a call of ``write`` is scheduled."""
        self.heads_size = 0
        """The size of the headers that ``count_head`` has counted for the open streams."""
        self.filter = HeaderFilter(len(HTTP2_PREFACE) if role is ngh2.Role.SERVER else 0)
        self.head_bytes_max = HEAD_BYTES_MAX
        """The peer's limit. Some peers end the whole connection if a stream exceeds it."""
        self._ack_timer: asyncio.TimerHandle | None = None

    @abstractmethod
    def send_head(self, stream: "Http2Stream", head: Any, is_all: bool) -> None:
        """Send the head of a message. ``is_all`` is True if nothing follows it."""

    @abstractmethod
    def send_abort(self, stream: "Http2Stream") -> None:
        """Show the peer that a stream has ended early."""

    @abstractmethod
    def on_event(self, event: ngh2.Event) -> None:
        """Handle an event that depends on the role."""

    def end_for_limit(self, why: str) -> None:
        """End the connection, because its peer has exceeded a limit. No GOAWAY says why."""
        self.error = StreamError("broken", why)

    def start(self, settings: dict[Setting, int]) -> None:
        """Send the first frames, with these settings in addition to the shared ones."""
        shared = {
            Setting.INITIAL_WINDOW_SIZE: WINDOW_BYTES,
            Setting.MAX_HEADER_LIST_SIZE: HEAD_BYTES_MAX,
        }
        self.http2.initiate_connection(shared | settings)
        self.http2.set_local_window_size(_CONNECTION_WINDOW_BYTES)
        self.write()

    def data_received(self, data: bytes) -> None:
        http2 = self.http2
        start = 0
        try:
            while start < len(data) and self.error is None:
                end = start + _PARSED_BYTES
                http2.receive_data(self.filter.read(data[start:end]))
                start = end
                self._collect(http2.events())
        except NGH2Error as error:
            self.end_for_limit(str(error))

        # Let the loop handle its other events first. One of them may report the end of the
        # connection on which a new request would otherwise be forwarded.
        self.deliver_in_batch()

    def _collect(self, events: list[ngh2.Event]) -> None:
        """Store the effects of nghttp2's events in their streams, for the next ``deliver``."""
        streams = self.streams
        changed = self.changed
        for event in events:
            if type(event) is ngh2.DataReceived:
                stream = streams.get(event.stream_id)
                if stream is not None:
                    stream.chunks.append(event.data)
                    stream.has_last = event.end_stream
                    changed[stream] = None
                elif event.data:  # The stream has ended, but its data still uses the window.
                    self.acknowledge(event.stream_id, len(event.data))

            elif type(event) is ngh2.StreamClosed:
                stream = streams.get(event.stream_id)
                if stream is not None and not (stream.has_last and stream.is_sent):
                    stream.error = stream.error or _error_of_close(event)
                    changed[stream] = None

            elif type(event) is ngh2.TrailersReceived:
                stream = streams.get(event.stream_id)
                if stream is None:
                    continue
                changed[stream] = None
                trailers = self.received(stream, event.headers)
                if trailers is not None:
                    stream.trailers = trailers
                    stream.has_last = True
                if len(streams) > UNCOUNTED_STREAMS:
                    self.count_head(stream, event.headers)

            elif type(event) is ngh2.WindowUpdated:
                if not event.stream_id:  # The window of the whole connection has grown.
                    self.unblocked |= self.full
                    continue
                stream = streams.get(event.stream_id)
                if stream is not None and stream.is_full:
                    self.unblocked[stream] = None

            elif type(event) is ngh2.StreamReset:
                stream = streams.get(event.stream_id)
                if stream is not None:
                    stream.error = _error_of_reset(event.error_code)
                    changed[stream] = None

            elif type(event) is ngh2.ConnectionClosed:
                detail = event.debug_data.decode(errors="replace") or _name_of(event.error_code)
                self.error = StreamError("broken", detail) if event.error_code else CLOSED

            elif type(event) is ngh2.SettingsReceived:
                self.unblocked |= self.full  # The settings can enlarge all windows.
                limit = event.settings.get(Setting.MAX_HEADER_LIST_SIZE, self.head_bytes_max)
                self.head_bytes_max = limit
                self.on_event(event)

            elif type(event) is not ngh2.PingReceived:
                self.on_event(event)

    def received(self, stream: "Http2Stream", fields: Sequence[Header]) -> Sequence[Header] | None:
        """Check incoming headers or trailers for a string that ``HeaderFilter`` has replaced.

        Return the fields to deliver. A gRPC status that was too long is shortened. If any other
        string was too long, fail the stream and return None.
        """
        is_affected = self.filter.has_replaced and has_too_long(fields)
        if not is_affected:
            return fields

        fields = with_short_status(fields)
        if has_too_long(fields):
            stream.error = _TOO_LONG
            stream.reset_code = ErrorCode.ENHANCE_YOUR_CALM
            del self.streams[stream.id]  # Its further frames must not be delivered.
            return None
        return fields

    def to_send(self, fields: Sequence[Header]) -> Sequence[Header]:
        """Return headers or trailers within the peer's limit, or raise ``_TooLargeError``."""
        is_large = self.head_bytes_max < HEAD_BYTES_MAX and size_of(fields) > self.head_bytes_max
        if not is_large:
            return fields

        fields = with_short_status(fields)
        if size_of(fields) > self.head_bytes_max:
            raise _TooLargeError
        return fields

    def count_head(self, stream: "Http2Stream", fields: Sequence[Header]) -> None:
        """Count headers or trailers, and end the connection if its streams hold too many."""
        size = size_of(fields)
        stream.heads_size += size
        self.heads_size += size
        if self.heads_size > _HEADS_BYTES_MAX:
            self.end_for_limit("the headers of its streams use too much memory")

    def deliver(self) -> None:
        changed = self.changed
        self.changed = {}
        for stream in changed:
            if stream.is_open:
                stream.deliver()

        if self.error is None:
            if not self.will_write and self.http2.want_write:
                self.write_soon()
            return

        for stream in list(self.streams.values()):
            if stream.is_open:
                stream.error = stream.error or self.error
                stream.deliver()
        self.close()

    def acknowledge(self, stream_id: int, size: int) -> None:
        """Let the peer send more, because this many of its bytes have been passed on."""
        try:  # noqa: SIM105 (``suppress`` is slower)
            self.http2.acknowledge_received_data(size, stream_id)
        except NGH2Error:
            pass  # The connection has ended.

    def write_soon(self) -> None:
        if not self.will_write:
            self.will_write = True
            self.write_last(b"", must_batch=True)

    def write(self, data: bytes = b"") -> None:
        """Write the frames that wait. They stay in nghttp2 while the peer does not read.

        The argument is ignored, because all output comes from nghttp2.
        """
        self.will_write = False
        earlier_error = self.error
        if self.transport.is_closing():
            return

        try:
            while not self.is_full:
                data = self.http2.data_to_send(WINDOW_BYTES)
                if not data:
                    break
                is_only_ping_ack = len(data) == _PING_BYTES and data.startswith(_PING_ACK)
                if is_only_ping_ack and not self._postponed:
                    self._postpone_ack(data)
                elif not self.transport.is_closing():
                    data = self._postponed + data
                    self._postponed = b""
                    self.transport.write(data)
            if events := self.http2.events():  # Sending closes streams too.
                self._collect(events)
        except NGH2Error as failure:
            self.error = self.error or StreamError("broken", str(failure))

        if self.unblocked:
            self.changed |= self.unblocked
            self.unblocked = {}
        if self.changed or self.error is not earlier_error:
            self.deliver_in_batch()

    def _postpone_ack(self, frame: bytes) -> None:
        """Hold back a ping's acknowledgment until the next output, or for ``_PING_ACK_S``."""
        self._postponed = frame
        if self._ack_timer is None:
            self._ack_timer = self.loop.call_later(_PING_ACK_S, self._write_ack)

    def _write_ack(self) -> None:
        self._ack_timer = None
        super().write()

    def on_writable(self) -> None:
        self.unblocked |= self.full
        self.write_soon()

    def fail(self, error: StreamError) -> None:
        """Close the connection at once, and pass the reason to its streams."""
        self.error = self.error or error
        self.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self.error = self.error or error_of_loss(exc)
        self.deliver()


@final
class Http2Stream:
    """A ``ServerStream`` or a ``ClientStream``. Its connection stores the input until ``deliver``.

    One class serves both roles, because CPython is faster if an attribute's owner has one type.

    Attributes:
        id: The stream's id, or 0 until a client has sent its head.
        has_response: Whether the head of the final response has been sent or received.
        head: The head that has arrived and is not yet delivered, or None.
        chunks: The data that has arrived and is not yet delivered.
        has_last: Whether the end of the peer's message has arrived.
        is_sent: Whether this side has sent the last part of its message.
        is_open: Whether the stream still has its receiver. ``detach`` ends that.
        is_full: Whether the sender must wait, because too much of its data is unsent.
        may_send_body: False for the response to a HEAD request.
        heads_size: The stream's part of its connection's ``heads_size``.
        error: The reason why the stream has failed, which follows the input.
        reset_code: The code with which a server's ``abort`` resets the stream.
    """

    receiver: Receiver[Any]
    window_size = WINDOW_BYTES
    reset_code = ErrorCode.INTERNAL_ERROR

    def __init__(self, connection: Http2Connection, stream_id: int) -> None:
        self._connection = connection
        self.id = stream_id
        self.head: Head | None = None
        self.chunks: list[bytes] = []
        self.trailers: Sequence[Header] = ()
        self.error: StreamError | None = None
        self.is_open = True
        self._is_reading = True
        self.may_send_body = True
        self.has_last = False
        self._is_received = False
        """Whether the end of the message, which ``has_last`` notes, has also been delivered."""
        self.has_response = False
        self.is_sent = False
        self.is_full = False
        self._unacknowledged = 0
        """The delivered bytes that have not yet been returned to the peer's window."""
        self.heads_size = 0

    def deliver(self) -> None:
        """Pass on the input, and then the error. Resume a sender that has had to wait."""
        receiver = self.receiver
        head = self.head
        has_undelivered_end = self.has_last != self._is_received
        if head is not None or self.chunks or has_undelivered_end:
            data = b"".join(self.chunks)
            is_last = self.has_last
            self.head = None
            self.chunks = []
            self._is_received = is_last
            self._unacknowledged += len(data)

            if is_last and self.is_sent:
                self.detach()
            receiver.on_part(Part(head, data, is_last, self.trailers))
            if not self.is_open:
                return
            if self._is_reading and self._unacknowledged and not is_last:
                self._acknowledge()

        if (error := self.error) is not None:
            self.abort()
            receiver.on_error(error)
        elif self.is_full and not self._has_backlog():
            self.is_full = False
            del self._connection.full[self]
            receiver.on_writable()

    def discard_input(self) -> None:
        """Drop the undelivered input, including the end of the message if that has arrived."""
        self._unacknowledged += sum(map(len, self.chunks))
        self.head = None
        self.chunks = []
        self.has_last = self._is_received

    def send(self, part: Part[Any]) -> None:
        if not self.is_open or self.error:
            return

        connection = self._connection
        data = part.data if self.may_send_body else b""
        if not connection.will_write:
            connection.write_soon()

        try:
            # A message that has only a head ends with its HEADERS frame.
            is_all = part.head is not None and part.is_last and not (data or part.trailers)
            if part.head is not None:
                connection.send_head(self, part.head, is_all)
            if part.trailers:
                if data:
                    connection.http2.send_data(self.id, data)
                connection.http2.send_trailers(self.id, connection.to_send(part.trailers))
            elif data or (part.is_last and not is_all):
                connection.http2.send_data(self.id, data, end_stream=part.is_last)
        except NGH2Error:
            # A stream without an id has sent nothing, so the server cannot have processed it.
            self.error = CLOSED if self.id else REFUSED
            connection.changed[self] = None
            return
        except _TooLargeError:
            self.error = StreamError("too large", f"{connection.head_bytes_max} bytes")
            self.reset_code = ErrorCode.ENHANCE_YOUR_CALM
            connection.changed[self] = None
            return

        if part.is_last:
            self.is_sent = True
            if self._is_received:
                self.detach()
        elif data and self._has_backlog():
            self.is_full = True
            connection.full[self] = None
            connection.unblocked[self] = None

    def _has_backlog(self) -> bool:
        """Return True if more than one window of this stream's data is unsent.

        A part that is forwarded from another HTTP/2 stream is at most that large, so a single such
        part never pauses its sender.
        """
        connection = self._connection
        return not connection.error and connection.http2.queued_body_size(self.id) > WINDOW_BYTES

    def set_reading(self, is_wanted: bool) -> None:
        self._is_reading = is_wanted
        if is_wanted and self._unacknowledged:
            self._acknowledge()

    def _acknowledge(self) -> None:
        self._connection.acknowledge(self.id, self._unacknowledged)
        self._connection.write_soon()
        self._unacknowledged = 0

    def half_close(self) -> None:
        """Do nothing, because the last part has already closed this direction."""

    def abort(self) -> None:
        if self.is_open:
            self.detach()
            with suppress(NGH2Error):  # The peer may have ended the stream.
                self._connection.send_abort(self)
            self._connection.write_soon()

    def refuse(self) -> bool:
        self.reset_code = ErrorCode.REFUSED_STREAM
        self.abort()
        return True

    def detach(self) -> None:
        """End the stream for its receiver. The connection discards any further input."""
        connection = self._connection
        self.is_open = False
        del self.receiver  # The receiver refers to its stream.
        connection.streams.pop(self.id, None)
        connection.heads_size -= self.heads_size

        if self.is_full:
            del connection.full[self]
        if self.chunks:
            self.discard_input()
        if self._unacknowledged:
            connection.acknowledge(self.id, self._unacknowledged)
            self._unacknowledged = 0

    def take_over(self) -> TunnelEnd:
        raise NotImplementedError("HTTP/2 has no status 101.")


def _name_of(code: int) -> str:
    """Return the name of an error code. An unknown code equals INTERNAL_ERROR (section 7)."""
    return next((known.name for known in ErrorCode if known == code), "INTERNAL_ERROR")


def _error_of_reset(code: int) -> StreamError:
    return REFUSED if code == ErrorCode.REFUSED_STREAM else StreamError("reset", _name_of(code))


def _error_of_close(event: ngh2.StreamClosed) -> StreamError:
    """Describe a stream that nghttp2 has closed, for a GOAWAY or for an invalid message."""
    if event.error_code == ErrorCode.REFUSED_STREAM:
        return REFUSED
    return StreamError("invalid", str(event.local_error or _name_of(event.error_code)))
