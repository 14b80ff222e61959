"""The frames, the flow control and the limits that both sides of HTTP/2 share (RFC 9113).

nghttp2 validates the frames and the messages, and ends a connection that floods it with resets,
pings, settings or empty frames. Its wrapper ``ngh2`` stays inside the ``h2_*`` modules, which are
imported only when a connection needs them.

A connection always reads. A stream pauses its peer by withholding window updates, so it holds at
most one window of data and never delays another stream.
"""

from abc import abstractmethod
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, Generic, TypeVar

import ngh2
from ngh2 import ErrorCode, NGH2Error, Setting

from waypost._net.connection import BUFFER_BYTES, BatchedConnection, Connections
from waypost._net.http.stream import (
    CLOSED,
    HEAD_BYTES_MAX,
    REFUSED,
    Head,
    Header,
    Part,
    Receiver,
    StreamError,
    index_of,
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
    max_send_header_block_length=2 * HEAD_BYTES_MAX,  # A proxy adds headers of its own.
    max_continuations=HEAD_BYTES_MAX >> 14,  # A frame holds 16 KiB.
)
_Out = TypeVar("_Out", bound=Head)
_In = TypeVar("_In", bound=Head)


class Http2Connection(BatchedConnection):
    """Collects each stream's frames into parts, and writes the frames of all streams together."""

    def __init__(self, open_connections: Connections, role: ngh2.Role) -> None:
        super().__init__(open_connections)
        self.http2 = ngh2.Connection(role, _CONFIGURATION)
        self.streams: dict[int, Http2Stream[Any, Any]] = {}
        self.changed: dict[Http2Stream[Any, Any], None] = {}
        """The streams that have something to deliver."""
        self.full: dict[Http2Stream[Any, Any], None] = {}
        self.error: StreamError | None = None
        """The reason why the connection has ended."""
        self.will_write = False

    @abstractmethod
    def on_event(self, event: ngh2.Event) -> None:
        """Handle an event that depends on the role."""

    @abstractmethod
    def on_end(self, error: StreamError) -> None:
        """Note that the connection has ended."""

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
        try:
            for start in range(0, len(data), _PARSED_BYTES):
                if self.error is None:
                    self.http2.receive_data(data[start : start + _PARSED_BYTES])
                    self._collect()
        except NGH2Error as error:
            self.error = StreamError("invalid", str(error))
        # A request must not be forwarded on a connection whose end is among the same events.
        self.deliver_in_batch()

    def _collect(self) -> None:
        streams, changed = self.streams, self.changed
        for event in self.http2.events():
            if type(event) is ngh2.DataReceived:
                if (stream := streams.get(event.stream_id)) is not None:
                    stream.chunks.append(event.data)
                    stream.has_last, changed[stream] = event.end_stream, None
                elif event.data:
                    self.acknowledge(event.stream_id, len(event.data))
            elif type(event) is ngh2.StreamClosed:
                stream = streams.get(event.stream_id)
                if stream is not None and not (stream.has_last and stream.is_sent):
                    stream.error, changed[stream] = stream.error or _error_of_close(event), None
            elif type(event) is ngh2.TrailersReceived:
                if (stream := streams.get(event.stream_id)) is not None:
                    stream.take_trailers(event.headers)
            elif type(event) is ngh2.WindowUpdated:
                if not event.stream_id:
                    changed |= self.full
                elif (stream := streams.get(event.stream_id)) is not None and stream.is_full:
                    changed[stream] = None
            elif type(event) is ngh2.StreamReset:
                if (stream := streams.get(event.stream_id)) is not None:
                    stream.error, changed[stream] = _error_of_reset(event.error_code), None
            elif type(event) is ngh2.ConnectionClosed:
                detail = event.debug_data.decode(errors="replace") or name_of(event.error_code)
                self.error = StreamError("invalid", detail) if event.error_code else CLOSED
            else:
                if type(event) is ngh2.SettingsReceived:  # It can enlarge all windows.
                    changed |= self.full
                self.on_event(event)

    def deliver(self) -> None:
        changed, self.changed = self.changed, {}
        for stream in changed:
            if stream.is_open:
                stream.deliver()
        if self.error is None:
            if self.http2.want_write:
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
            self.write_in_batch()

    def write(self, data: bytes = b"") -> None:
        """Write the frames that wait. They stay in nghttp2 while the peer does not read."""
        self.will_write, transport, error = False, self.transport, self.error
        if transport.is_closing():
            return
        try:
            while not self.is_full and (data := self.http2.data_to_send(WINDOW_BYTES)):
                transport.write(data)
                if transport.is_closing():
                    break
            self._collect()  # Sending closes streams too.
        except NGH2Error as failure:
            self.error = self.error or StreamError("invalid", str(failure))
        if self.changed or self.error is not error:
            self.deliver_in_batch()

    def on_writable(self) -> None:
        self.changed |= self.full
        self.deliver_in_batch()

    def fail(self, error: StreamError) -> None:
        """Close the connection at once, and pass the reason to its streams."""
        self.error = self.error or error
        self.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self.error = self.error or CLOSED
        self.deliver()
        self.on_end(self.error)


class Http2Stream(Generic[_Out, _In]):
    """A ``Stream``. Its connection stores the input here until ``deliver``.

    Attributes:
        has_last: Whether the end of the peer's message has arrived.
        error: The reason why the stream has failed, which follows the input.
    """

    receiver: Receiver[_In]

    def __init__(self, connection: Http2Connection, stream_id: int) -> None:
        self.connection, self.id = connection, stream_id
        self.head: _In | None = None
        self.chunks: list[bytes] = []
        self.trailers: Sequence[Header] = ()
        self.error: StreamError | None = None
        self.is_open = self._is_reading = True
        self.has_last = self.is_received = self.is_sent = self.is_full = False
        self._unacknowledged = 0

    def take_trailers(self, trailers: Sequence[Header]) -> None:
        self.trailers, self.has_last, self.connection.changed[self] = trailers, True, None

    def deliver(self) -> None:
        """Pass on the input, and then the error or the news that the stream is writable."""
        receiver, head = self.receiver, self.head
        if head is not None or self.chunks or self.has_last != self.is_received:
            part = Part(head, b"".join(self.chunks), self.has_last, self.trailers)
            self.head, self.chunks, self.is_received = None, [], part.is_last
            self._unacknowledged += len(part.data)
            if part.is_last and self.is_sent:
                self.detach()
            receiver.on_part(part)
            if self._unacknowledged and (self._is_reading or part.is_last):
                self._acknowledge()
        if not self.is_open:
            return
        if (error := self.error) is not None:
            self.abort()
            receiver.on_error(error)
        elif self.is_full and not self._has_backlog():
            self.is_full = False
            del self.connection.full[self]
            receiver.on_writable()

    def send_body(self, part: Part[_Out], has_ended: bool) -> None:
        """Send the rest of a part after its head. ``has_ended`` is True if the head was all."""
        connection = self.connection
        if part.trailers:
            if part.data:
                connection.http2.send_data(self.id, part.data)
            connection.http2.send_trailers(self.id, part.trailers)
        elif part.data or (part.is_last and not has_ended):
            connection.http2.send_data(self.id, part.data, end_stream=part.is_last)
        connection.write_soon()
        if part.is_last:
            self.is_sent = True
            if self.is_received:
                self.detach()
        elif self._has_backlog():
            self.is_full, connection.full[self] = True, None

    def _has_backlog(self) -> bool:
        """Return True if more than a buffer of data will remain after the next write."""
        connection, http2 = self.connection, self.connection.http2
        if connection.error or (excess := http2.queued_body_size(self.id) - BUFFER_BYTES) <= 0:
            return False
        try:
            window = http2.stream_remote_window_size(self.id)
        except NGH2Error:  # The head has not been written yet.
            window = http2.remote_settings[Setting.INITIAL_WINDOW_SIZE]
        return connection.is_full or excess > min(window, http2.remote_window_size)

    def fail(self, error: StreamError) -> None:
        """End the stream with an error, after the callback that is running."""
        self.error, self.connection.changed[self] = self.error or error, None
        self.connection.deliver_in_batch()

    def set_reading(self, is_wanted: bool) -> None:
        self._is_reading = is_wanted
        if is_wanted and self._unacknowledged:
            self._acknowledge()
            self.connection.write_soon()

    def _acknowledge(self) -> None:
        self.connection.acknowledge(self.id, self._unacknowledged)
        self._unacknowledged = 0

    def half_close(self) -> None:
        """Do nothing, because the last part has already closed this direction."""

    def abort(self) -> None:
        self.reset(ErrorCode.CANCEL)

    def reset(self, code: ErrorCode) -> None:
        if self.is_open:
            self.detach()
            if self.id:
                with suppress(NGH2Error):  # The peer may have ended the stream.
                    self.connection.http2.reset_stream(self.id, code)
            self.connection.write_soon()

    def detach(self) -> None:
        """End the stream for its receiver. The connection discards any further input."""
        self.is_open = False
        self.connection.streams.pop(self.id, None)
        if self.is_full:
            del self.connection.full[self]
        if self.chunks:
            self._unacknowledged += sum(map(len, self.chunks))
        if self._unacknowledged:
            self._acknowledge()
        del self.receiver  # The receiver refers to its stream.

    def take_over(self) -> TunnelEnd:
        raise NotImplementedError("HTTP/2 has no status 101.")


def split_head(
    fields: Sequence[Header], pseudo_count: int
) -> tuple[list[Header], dict[bytes, bytes]]:
    """Return the headers that follow the pseudo-headers, and their index."""
    headers = list(fields[pseudo_count:])
    by_name = dict(headers)
    return headers, by_name if len(by_name) == len(headers) else index_of(headers)


def name_of(code: int) -> str:
    """Return the name of an error code. An unknown code equals INTERNAL_ERROR (section 7)."""
    return next((each.name for each in ErrorCode if each == code), "INTERNAL_ERROR")


def _error_of_reset(code: int) -> StreamError:
    return REFUSED if code == ErrorCode.REFUSED_STREAM else StreamError("reset", name_of(code))


def _error_of_close(event: ngh2.StreamClosed) -> StreamError:
    """Describe a stream that nghttp2 has closed, for a GOAWAY or for an invalid message."""
    if event.error_code == ErrorCode.REFUSED_STREAM:
        return REFUSED
    return StreamError("invalid", str(event.local_error or name_of(event.error_code)))
