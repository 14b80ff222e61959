"""The streams, the flow control and the limits that both sides of HTTP/2 share (RFC 9113).

nghttp2 validates the frames and the messages, and ends a connection that floods it with resets,
pings, settings or empty frames. Its wrapper ``ngh2`` stays inside the ``h2_*`` modules, which are
imported only when a connection needs them.

A connection always reads. A stream returns delivered bytes to its flow-control window only while
its receiver wants more, so it holds at most one window of data and never delays another stream.
"""

import asyncio
from abc import abstractmethod
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, final

import ngh2
from ngh2 import ErrorCode, NGH2Error, Setting

from waypost._base.net.connection import BatchedConnection, Connections
from waypost._base.net.http.h2_headers import HeaderFilter, has_too_long, size_of, with_short_status
from waypost._base.net.http.stream import (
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
from waypost._base.net.tunnel import TunnelEnd

# The window of a stream. It allows over 100 MB/s with a round trip of one millisecond.
WINDOW_BYTES: Final = 256 << 10

# The limit on a connection's streams. Their windows together fill half of the largest window.
STREAMS_MAX: Final = 4_096

# The window of a connection. It is the largest possible, so that stalled streams cannot use it up.
_CONNECTION_WINDOW_BYTES: Final = 2**31 - 1

# How much input is parsed before the limits are checked again. The step is small, because one
# compressed byte can expand to a header of 4 KiB (RFC 7541).
_PARSE_STEP_BYTES: Final = 4_096

_CONFIGURATION: Final = ngh2.Configuration(
    auto_window_update=False,
    # The default of 33 resets a second would disconnect a busy caller whose calls time out.
    stream_reset_rate_limit=(10_000, 1_000),  # The burst, and the resets per second.
    max_inbound_header_list_size=HEAD_BYTES_MAX,
    max_inbound_header_count=FIELDS_MAX,
    # A proxy adds headers of its own. ngh2 0.3.0 reports a request above this limit as
    # REFUSED_STREAM, as if the server had allowed a retry.
    max_send_header_block_length=2 * HEAD_BYTES_MAX,
    max_continuations=HEAD_BYTES_MAX // (16 * 1024),  # A frame holds 16 KiB.
)

# The total size that the headers of a connection's open streams may have. Compression makes large
# headers cheap for a peer to send, so it could otherwise exhaust the memory. The budget gives each
# stream the 8 KiB that gRPC allows by default.
_HEADER_BUDGET_BYTES: Final = 8_192 * STREAMS_MAX

# The number of streams that fit the header budget even if each has the largest possible head.
# Measuring headers takes time, so they are charged to the budget only while more streams are open.
STREAMS_WITHIN_BUDGET: Final = _HEADER_BUDGET_BYTES // HEAD_BYTES_MAX

# The start of the frame that acknowledges a ping: the length 8, the type PING and the flag ACK.
_PING_ACK: Final = b"\x00\x00\x08\x06\x01"

_PING_BYTES: Final = 17

# How long the acknowledgment of a ping waits for other output. gRPC pings after each message to
# estimate the bandwidth, which would double the number of writes.
_PING_ACK_S: Final = 0.05

_TOO_LONG: Final = StreamError("invalid", "a header exceeds 64 KiB")


class HeadTooLargeError(Exception):
    """Headers or trailers exceed the limit that the peer has announced."""


@final
class Http2Stream:
    """A ``ServerStream`` or a ``ClientStream``. Its connection stores the input until ``deliver``.

    The stream ends with ``detach``: when both messages are complete, after an error, or after
    ``abort``. One class serves both roles, because CPython reads an attribute faster if the
    object always has the same type.
    """

    receiver: Receiver[Any]
    window_size = WINDOW_BYTES  # The size of the window, which a client may enlarge.

    # The code with which a server's `abort` resets the stream.
    reset_code = ErrorCode.INTERNAL_ERROR

    def __init__(self, connection: Http2Connection, stream_id: int) -> None:
        self._connection = connection
        self.id = stream_id  # The stream's id, or 0 until a client has sent its head.
        self.is_open = True  # Whether the stream still has its receiver. `detach` ends that.

        # Whether the head of the final response has been sent or received.
        self.has_response = False

        # The reason why the stream has failed. It is delivered after the remaining input.
        self.error: StreamError | None = None

        self.charged_bytes = 0  # The stream's part of its connection's `charged_bytes`.

        # The input that waits for ``deliver``
        self.head: Head | None = None
        self.chunks: list[bytes] = []
        self.trailers: Sequence[Header] = ()

        # The progress of the input
        self.has_end_arrived = False  # Whether the end of the peer's message has arrived.

        # Whether the receiver has been given the end of the peer's message.
        self._is_end_delivered = False

        self._is_reading = True  # Whether the receiver wants more data.

        # The delivered bytes that have not yet been returned to the peer's window.
        self._unacknowledged_bytes = 0

        # The output
        self.may_send_body = True  # False for the response to a HEAD request.
        self.is_full = False
        self.is_sent = False  # Whether this side has sent the last part of its message.

    def deliver(self) -> None:
        """Pass on the input, and then the error. Resume a sender that has had to wait."""
        receiver = self.receiver  # ``detach`` and ``abort`` delete the attribute.
        has_undelivered_end = self.has_end_arrived and not self._is_end_delivered
        if self.head is not None or self.chunks or has_undelivered_end:
            data = b"".join(self.chunks)
            is_last = self.has_end_arrived
            part = Part(self.head, data, is_last, self.trailers)
            self.head = None
            self.chunks = []
            self._is_end_delivered = is_last
            self._unacknowledged_bytes += len(data)

            if is_last and self.is_sent:  # Both messages are complete.
                self.detach()
                receiver.on_part(part)
                return

            receiver.on_part(part)
            if not self.is_open:  # The receiver has aborted the stream, or sent its last part.
                return
            if self._is_reading and self._unacknowledged_bytes and not is_last:
                self._acknowledge()

        error = self.error
        if error is not None:
            self.abort()
            receiver.on_error(error)
        elif self.is_full and not self._has_backlog():
            self.is_full = False
            del self._connection.full_streams[self]
            receiver.on_writable()

    def discard_input(self) -> None:
        """Drop the undelivered input, including the end of the message if that has arrived."""
        self._unacknowledged_bytes += sum(map(len, self.chunks))
        self.head = None
        self.chunks = []
        if not self._is_end_delivered:
            self.has_end_arrived = False

    def send(self, part: Part[Any]) -> None:
        """Queue the frames of a part in nghttp2. A failure is reported by the next ``deliver``."""
        if not self.is_open or self.error:
            return

        connection = self._connection
        data = part.data if self.may_send_body else b""
        if not connection.will_write:
            connection.write_soon()

        try:
            # A message that has only a head ends with its HEADERS frame.
            is_only_head = part.head is not None and part.is_last and not (data or part.trailers)
            if part.head is not None:
                connection.send_head(self, part.head, is_only_head)
            if part.trailers:
                if data:
                    connection.http2.send_data(self.id, data)
                connection.http2.send_trailers(self.id, connection.fit_to_peer_limit(part.trailers))
            elif data or (part.is_last and not is_only_head):
                connection.http2.send_data(self.id, data, end_stream=part.is_last)
        except NGH2Error:
            # A stream without an id has sent nothing, so the server cannot have processed it.
            self.error = CLOSED if self.id else REFUSED
            connection.changed[self] = None
            return
        except HeadTooLargeError:
            self.error = StreamError("too large", f"{connection.peer_head_limit} bytes")
            self.reset_code = ErrorCode.ENHANCE_YOUR_CALM
            connection.changed[self] = None
            return

        if part.is_last:
            self.is_sent = True
            if self._is_end_delivered:
                self.detach()
        elif data and self._has_backlog():
            self.is_full = True
            connection.full_streams[self] = None
            connection.recheck_after_write[self] = None

    def _has_backlog(self) -> bool:
        """Return True if more than one window of this stream's data is unsent.

        A part that is forwarded from another HTTP/2 stream is at most that large, so a single such
        part never pauses its sender.
        """
        connection = self._connection
        return not connection.error and connection.http2.queued_body_size(self.id) > WINDOW_BYTES

    def set_reading(self, is_wanted: bool) -> None:
        self._is_reading = is_wanted
        if is_wanted and self._unacknowledged_bytes:
            self._acknowledge()

    def _acknowledge(self) -> None:
        """Return the delivered bytes to the window, so that the peer can send more."""
        self._connection.acknowledge(self.id, self._unacknowledged_bytes)
        self._connection.write_soon()
        self._unacknowledged_bytes = 0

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
        connection.charged_bytes -= self.charged_bytes

        if self.is_full:
            del connection.full_streams[self]
        if self.chunks:
            self.discard_input()
        if self._unacknowledged_bytes:
            connection.acknowledge(self.id, self._unacknowledged_bytes)
            self._unacknowledged_bytes = 0

    def take_over(self) -> TunnelEnd:
        raise NotImplementedError("HTTP/2 has no status 101.")


class Http2Connection(BatchedConnection):
    """Collects each stream's frames into parts, and writes the frames of all streams together.

    Input: ``data_received`` parses frames, and ``_collect`` stores their content in the streams,
    which it adds to ``changed``. ``deliver`` later passes that input to the streams' receivers.

    Output: A stream queues its frames in nghttp2, where they wait until ``write``. Both the socket
    and a stream can be full:

    - The connection's inherited ``is_full`` means that the socket accepts no more. ``write`` then
      leaves the frames in nghttp2.
    - A stream's ``is_full`` means that too much of its data is still in nghttp2. Its sender waits,
      and the stream is in ``full_streams``.

    An event that may let a full stream's data leave, such as a window update, adds the stream to
    ``recheck_after_write``. The next ``write`` moves it on to ``changed``, and its ``deliver``
    resumes the sender if enough data has left. These three collections are dicts that serve as
    ordered sets.
    """

    # CPython stores at most 30 ordinary attributes compactly. With more, every access is slower.
    __slots__ = (
        "_ack_timer", "_held_ack", "changed", "charged_bytes", "error", "filter", "full_streams",
        "http2", "peer_head_limit", "recheck_after_write", "streams", "will_write",
    )  # fmt: skip

    def __init__(self, open_connections: Connections, role: ngh2.Role) -> None:
        super().__init__(open_connections)
        self.http2 = ngh2.Connection(role, _CONFIGURATION)
        self.streams: dict[int, Http2Stream] = {}
        # The next three dicts are ordered sets. `changed` has the streams to deliver.
        self.changed: dict[Http2Stream, None] = {}
        self.full_streams: dict[Http2Stream, None] = {}
        self.recheck_after_write: dict[Http2Stream, None] = {}
        self.error: StreamError | None = None
        self.will_write = False  # Whether a call of `write` is scheduled.
        self.charged_bytes = 0  # The part of the header budget that the open streams use.
        preface_bytes = len(HTTP2_PREFACE) if role is ngh2.Role.SERVER else 0
        self.filter = HeaderFilter(preface_bytes)

        # The peer's limit on a head. Some peers end the connection if a stream exceeds it.
        self.peer_head_limit = HEAD_BYTES_MAX

        # A frame that acknowledges a ping, and waits to be sent together with other output.
        self._held_ack = b""

        self._ack_timer: asyncio.TimerHandle | None = None

    @abstractmethod
    def send_head(self, stream: Http2Stream, head: Any, ends_message: bool) -> None:
        """Send the head of a message. ``ends_message`` is True if nothing follows it."""

    @abstractmethod
    def send_abort(self, stream: Http2Stream) -> None:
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
                end = start + _PARSE_STEP_BYTES
                http2.receive_data(self.filter.read(data[start:end]))
                start = end
                self._collect(http2.events())
        except NGH2Error as error:
            self.end_for_limit(str(error))

        # Let the loop handle its other events first. One of them may report the end of the
        # connection on which a new request would otherwise be forwarded.
        self.deliver_in_batch()

    def _collect(self, events: list[ngh2.Event]) -> None:
        """Store the effects of nghttp2's events in their streams, for the next ``deliver``.

        The events of an ordinary request are handled inline, to save a call for each of them.
        """
        streams = self.streams
        changed = self.changed
        for event in events:
            if type(event) is ngh2.DataReceived:
                stream = streams.get(event.stream_id)
                if stream is not None:
                    stream.chunks.append(event.data)
                    stream.has_end_arrived = event.end_stream
                    changed[stream] = None
                elif event.data:  # The stream has ended, but its data still uses the window.
                    self.acknowledge(event.stream_id, len(event.data))

            elif type(event) is ngh2.StreamClosed:
                stream = streams.get(event.stream_id)
                if stream is not None and not (stream.has_end_arrived and stream.is_sent):
                    stream.error = stream.error or _error_of_stream_close(event)
                    changed[stream] = None

            elif type(event) is ngh2.TrailersReceived:
                stream = streams.get(event.stream_id)
                if stream is None:
                    continue
                changed[stream] = None
                trailers = self.check_lengths(stream, event.headers)
                if trailers is not None:
                    stream.trailers = trailers
                    stream.has_end_arrived = True
                if len(streams) > STREAMS_WITHIN_BUDGET:
                    self.charge_headers(stream, event.headers)

            elif type(event) is ngh2.WindowUpdated:
                if not event.stream_id:  # The window of the whole connection has grown.
                    self.recheck_after_write |= self.full_streams
                    continue
                stream = streams.get(event.stream_id)
                if stream is not None and stream.is_full:
                    self.recheck_after_write[stream] = None

            elif type(event) is ngh2.StreamReset:
                self._on_reset(event)
            elif type(event) is ngh2.ConnectionClosed:
                self.error = _error_of_connection_close(event)
            elif type(event) is ngh2.SettingsReceived:
                self._on_settings(event)
            elif type(event) is not ngh2.PingReceived:  # nghttp2 acknowledges pings itself.
                self.on_event(event)

    def _on_reset(self, event: ngh2.StreamReset) -> None:
        stream = self.streams.get(event.stream_id)
        if stream is not None:
            stream.error = _error_of_reset(event.error_code)
            self.changed[stream] = None

    def _on_settings(self, event: ngh2.SettingsReceived) -> None:
        self.recheck_after_write |= self.full_streams  # The settings can enlarge all windows.
        self.peer_head_limit = event.settings.get(
            Setting.MAX_HEADER_LIST_SIZE, self.peer_head_limit
        )
        self.on_event(event)

    def check_lengths(
        self, stream: Http2Stream, fields: Sequence[Header]
    ) -> Sequence[Header] | None:
        """Check incoming headers or trailers for a name or value that was too long for nghttp2.

        ``HeaderFilter`` has replaced any such string with a marker. Return the fields to deliver,
        in which a gRPC status that was too long is shortened. If any other string was too long,
        fail the stream and return None.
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

    def fit_to_peer_limit(self, fields: Sequence[Header]) -> Sequence[Header]:
        """Return headers or trailers within the peer's limit, or raise ``HeadTooLargeError``."""
        # Forwarded fields have passed Waypost's own limit, so measure only for a stricter peer.
        is_peer_stricter = self.peer_head_limit < HEAD_BYTES_MAX
        if not is_peer_stricter or size_of(fields) <= self.peer_head_limit:
            return fields

        fields = with_short_status(fields)
        if size_of(fields) > self.peer_head_limit:
            raise HeadTooLargeError
        return fields

    def charge_headers(self, stream: Http2Stream, fields: Sequence[Header]) -> None:
        """Charge headers or trailers to the budget, and end the connection if it is exceeded."""
        size = size_of(fields)
        stream.charged_bytes += size
        self.charged_bytes += size
        if self.charged_bytes > _HEADER_BUDGET_BYTES:
            self.end_for_limit("the headers of its streams use too much memory")

    def deliver(self) -> None:
        """Pass on the streams' input. If the connection has ended, also fail them and close."""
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
        """Schedule one call of ``write``, in the next batch (see ``BatchedConnection``)."""
        if not self.will_write:
            self.will_write = True
            self.write_in_batch()

    def write(self, data: bytes = b"") -> None:  # noqa: ARG002
        """Write the frames that wait. They stay in nghttp2 while the peer does not read.

        The base class's argument ``data`` is ignored, because all output comes from nghttp2.
        """
        self.will_write = False
        earlier_error = self.error
        if self.transport.is_closing():
            return

        try:
            while not self.is_full:
                frames = self.http2.data_to_send(WINDOW_BYTES)
                if not frames:
                    break
                is_only_ping_ack = len(frames) == _PING_BYTES and frames.startswith(_PING_ACK)
                if is_only_ping_ack and not self._held_ack:
                    self._hold_ack(frames)
                elif not self.transport.is_closing():
                    frames = self._held_ack + frames
                    self._held_ack = b""
                    self.transport.write(frames)

            events = self.http2.events()  # Sending a frame can close a stream.
            if events:
                self._collect(events)
        except NGH2Error as failure:
            self.error = self.error or StreamError("broken", str(failure))

        if self.recheck_after_write:
            self.changed |= self.recheck_after_write
            self.recheck_after_write = {}
        has_just_failed = self.error is not earlier_error
        if self.changed or has_just_failed:
            self.deliver_in_batch()

    def _hold_ack(self, frame: bytes) -> None:
        """Hold back a ping's acknowledgment until the next output, or for ``_PING_ACK_S``."""
        self._held_ack = frame
        if self._ack_timer is None:
            self._ack_timer = self.loop.call_later(_PING_ACK_S, self._flush_ack)

    def _flush_ack(self) -> None:
        self._ack_timer = None
        frame = self._held_ack  # It is empty if other output has taken it along.
        self._held_ack = b""
        if frame and not self.transport.is_closing():
            self.transport.write(frame)

    def on_writable(self) -> None:
        self.recheck_after_write |= self.full_streams
        self.write_soon()

    def fail(self, error: StreamError) -> None:
        """Close the connection at once, and pass the reason to its streams."""
        self.error = self.error or error
        self.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self.error = self.error or error_of_loss(exc)
        self.deliver()


def _name_of(code: int) -> str:
    """Return the name of an error code. An unknown code equals INTERNAL_ERROR (section 7)."""
    return next((known.name for known in ErrorCode if known == code), "INTERNAL_ERROR")


def _error_of_reset(code: int) -> StreamError:
    return REFUSED if code == ErrorCode.REFUSED_STREAM else StreamError("reset", _name_of(code))


def _error_of_connection_close(event: ngh2.ConnectionClosed) -> StreamError:
    detail = event.debug_data.decode(errors="replace") or _name_of(event.error_code)
    return StreamError("broken", detail) if event.error_code else CLOSED


def _error_of_stream_close(event: ngh2.StreamClosed) -> StreamError:
    """Describe a stream that nghttp2 has closed, for a GOAWAY or for an invalid message."""
    if event.error_code == ErrorCode.REFUSED_STREAM:
        return REFUSED
    return StreamError("invalid", str(event.local_error or _name_of(event.error_code)))
