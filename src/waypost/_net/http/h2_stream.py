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
    full_streams: "dict[Http2Stream, None]"
    """The streams whose sender waits."""
    recheck_after_write: "dict[Http2Stream, None]"
    """The full streams to ``deliver`` after the next write, which may make room for them."""
    error: StreamError | None
    will_write: bool
    charged_bytes: int
    """The part of the connection's budget for headers that its open streams use."""
    peer_head_limit: int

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
    """

    receiver: Receiver[Any]
    window_size = WINDOW_BYTES
    """The size of the window, which a client may enlarge."""
    reset_code = ErrorCode.INTERNAL_ERROR
    """The code with which a server's ``abort`` resets the stream."""

    def __init__(self, connection: _Connection, stream_id: int) -> None:
        self._connection = connection
        self.id = stream_id
        """The stream's id, or 0 until a client has sent its head."""
        self.is_open = True
        """Whether the stream still has its receiver. ``detach`` ends that."""
        self.has_response = False
        """Whether the head of the final response has been sent or received."""
        self.error: StreamError | None = None
        """The reason why the stream has failed. It is delivered after the remaining input."""
        self.charged_bytes = 0
        """The stream's part of its connection's ``charged_bytes``."""

        # The input that waits for ``deliver``
        self.head: Head | None = None
        self.chunks: list[bytes] = []
        self.trailers: Sequence[Header] = ()

        # The progress of the input
        self.has_end_arrived = False
        """Whether the end of the peer's message has arrived."""
        self._is_end_delivered = False
        """Whether the receiver has also been given that end."""
        self._is_reading = True
        """Whether the receiver wants more data."""
        self._unacknowledged_bytes = 0
        """The delivered bytes that have not yet been returned to the peer's window."""

        # The output
        self.may_send_body = True
        """False for the response to a HEAD request."""
        self.is_full = False
        """Whether the sender must wait, because too much of its data is unsent."""
        self.is_sent = False
        """Whether this side has sent the last part of its message."""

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
        """Tell the client that it may repeat its request. Return True, as HTTP/2 supports this."""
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
