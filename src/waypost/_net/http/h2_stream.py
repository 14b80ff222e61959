"""One request and its response on an HTTP/2 connection.

The stream implements the interface in ``stream``: it sends *parts* of one message, and delivers the
parts of the other message to its *receiver*. Its *window* is the number of bytes that the peer may
still send. The stream returns delivered bytes to the window only while the receiver wants more.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, Protocol, final

import ngh2
from ngh2 import ErrorCode, NGH2Error

from waypost._net.http.stream import CLOSED, REFUSED, Head, Header, Part, Receiver, StreamError
from waypost._net.tunnel import TunnelEnd

WINDOW_BYTES: Final = 256 << 10
"""The window of a stream. It allows over 100 MB/s with a round trip of one millisecond."""


class HeadTooLargeError(Exception):
    """Headers or trailers exceed the limit that the peer has announced."""


class _Connection(Protocol):
    """The members of ``Http2Connection`` that a stream uses. Its sets of streams are dicts."""

    http2: ngh2.Connection
    streams: "dict[int, Http2Stream]"
    changed: "dict[Http2Stream, None]"
    """The streams on which the connection will call ``deliver``."""
    full: "dict[Http2Stream, None]"
    """The streams whose sender waits."""
    unblocked: "dict[Http2Stream, None]"
    """The full streams that are added to ``changed`` after the next write."""
    error: StreamError | None
    will_write: bool
    heads_size: int
    """The counted size of the open streams' headers, which is limited."""
    head_bytes_max: int

    def send_head(self, stream: "Http2Stream", head: Any, ends_message: bool) -> None: ...
    def send_abort(self, stream: "Http2Stream") -> None: ...
    def fit_to_peer_limit(self, fields: Sequence[Header]) -> Sequence[Header]: ...
    def acknowledge(self, stream_id: int, size: int) -> None: ...
    def write_soon(self) -> None: ...


@final
class Http2Stream:
    """A ``ServerStream`` or a ``ClientStream``. Its connection stores the input until ``deliver``.

    The stream ends with ``detach``: when both messages are complete, after an error, or after
    ``abort``. One class serves both roles, because CPython is faster if an attribute's owner has
    one type.

    Attributes:
        id: The stream's id, or 0 until a client has sent its head.
        has_response: Whether the head of the final response has been sent or received.
        head: The head that has arrived and is not yet delivered, or None.
        chunks: The data that has arrived and is not yet delivered.
        has_end_arrived: Whether the end of the peer's message has arrived.
        is_sent: Whether this side has sent the last part of its message.
        is_open: Whether the stream still has its receiver. ``detach`` ends that.
        is_full: Whether the sender must wait, because too much of its data is unsent.
        may_send_body: False for the response to a HEAD request.
        heads_size: The stream's part of its connection's ``heads_size``.
        error: The reason why the stream has failed. It is delivered after the remaining input.
        window_size: The size of the window, which a client may enlarge.
        reset_code: The code with which a server's ``abort`` resets the stream.
    """

    receiver: Receiver[Any]
    window_size = WINDOW_BYTES
    reset_code = ErrorCode.INTERNAL_ERROR

    def __init__(self, connection: _Connection, stream_id: int) -> None:
        self._connection = connection
        self.id = stream_id
        self.head: Head | None = None
        self.chunks: list[bytes] = []
        self.trailers: Sequence[Header] = ()
        self.error: StreamError | None = None
        self.is_open = True
        self._is_reading = True
        self.may_send_body = True
        self.has_end_arrived = False
        self._is_end_delivered = False
        """Whether the receiver has been given the last part of the peer's message."""
        self.has_response = False
        self.is_sent = False
        self.is_full = False
        self._unacknowledged_bytes = 0
        """The delivered bytes that have not yet been returned to the peer's window."""
        self.heads_size = 0

    def deliver(self) -> None:
        """Pass on the input, and then the error. Resume a sender that has had to wait."""
        receiver = self.receiver
        head = self.head
        has_undelivered_end = self.has_end_arrived != self._is_end_delivered
        if head is not None or self.chunks or has_undelivered_end:
            data = b"".join(self.chunks)
            is_last = self.has_end_arrived
            self.head = None
            self.chunks = []
            self._is_end_delivered = is_last
            self._unacknowledged_bytes += len(data)

            if is_last and self.is_sent:
                self.detach()
            receiver.on_part(Part(head, data, is_last, self.trailers))
            if not self.is_open:  # The stream is complete, or the receiver has aborted it.
                return
            if self._is_reading and self._unacknowledged_bytes and not is_last:
                self._acknowledge()

        error = self.error
        if error is not None:
            self.abort()
            receiver.on_error(error)
        elif self.is_full and not self._has_backlog():
            self.is_full = False
            del self._connection.full[self]
            receiver.on_writable()

    def discard_input(self) -> None:
        """Drop the undelivered input, including the end of the message if that has arrived."""
        self._unacknowledged_bytes += sum(map(len, self.chunks))
        self.head = None
        self.chunks = []
        self.has_end_arrived = self._is_end_delivered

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
            self.error = StreamError("too large", f"{connection.head_bytes_max} bytes")
            self.reset_code = ErrorCode.ENHANCE_YOUR_CALM
            connection.changed[self] = None
            return

        if part.is_last:
            self.is_sent = True
            if self._is_end_delivered:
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
        connection.heads_size -= self.heads_size

        if self.is_full:
            del connection.full[self]
        if self.chunks:
            self.discard_input()
        if self._unacknowledged_bytes:
            connection.acknowledge(self.id, self._unacknowledged_bytes)
            self._unacknowledged_bytes = 0

    def take_over(self) -> TunnelEnd:
        raise NotImplementedError("HTTP/2 has no status 101.")
