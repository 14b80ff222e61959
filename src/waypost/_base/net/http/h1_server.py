"""The server's side of an HTTP/1.1 connection, whose requests become streams one after another.

A client may half-close the connection, and still wait for the response. Waypost's proxies use this
module for their callers, so a receiver usually forwards the request over another connection.
"""

import asyncio
from abc import abstractmethod
from collections import deque
from time import monotonic
from typing import Final

from waypost._base.net.connection import BUFFER_BYTES, BatchedConnection, Connections
from waypost._base.net.http.h1_codec import (
    Framing,
    Http1Request,
    encode_chunk,
    encode_response,
    has_no_body,
)
from waypost._base.net.http.h1_parsers import RequestReader
from waypost._base.net.http.stream import (
    CLOSED,
    Part,
    Receiver,
    Request,
    Response,
    ServerStream,
    StreamError,
)
from waypost._base.net.tunnel import TunnelEnd

# How soon after its request a client's end of input is a half-close, as from `nc -N`. TCP does not
# show whether such a client still reads. A client that waits for longer before it closes has given
# up.
_HALF_CLOSE_S: Final = 0.1

# How long a half-closed client may wait for a response to start, in case it has left after all.
# Linux keeps a connection that its program has closed for the same time.
_HALF_CLOSED_S_MAX: Final = 60.0

# How long a client may take to send the head of a request, as by default in nginx and Node.
HEAD_S_MAX: Final = 60

# How long unwanted input is discarded before the connection closes, as by default in nginx. Closing
# at once would reset the connection, and the client could lose the response.
_LINGER_S: Final = 5.0


class Http1Server(BatchedConnection):
    """Handles keep-alive, pipelining, half-closes and upgrades.

    ``stream`` is the request in progress, or None between requests. ``deliver`` starts a stream,
    and it ends in one of these ways:

    - ``end_stream``: The response is complete, and another request may follow. Normally, the side
      that finishes last calls it: ``_Stream.send`` after the last part of the response, or
      ``deliver`` after the last part of the request.
    - ``break_off``: The response is incomplete, so the connection closes.
    - ``take_over``: The connection becomes a tunnel, after an upgrade.
    - ``connection_lost``: The connection has ended.

    Each ending sets ``stream`` to None. A receiver can cause an ending from any of its callbacks,
    so ``stream is self.stream`` tests whether a stream is still in progress afterwards.
    """

    def __init__(self, open_connections: Connections) -> None:
        super().__init__(open_connections)
        self.stream: _Stream | None = None
        self.is_finished = False  # Whether the connection carries no more HTTP messages.

        # The parser, which keeps the `error` of invalid input and the `unparsed` input after an
        # upgrade.
        self._reader = RequestReader()

        self._parts = deque[Part[Http1Request]]()  # Input that waits for the current stream's end.
        self._linger_timer: asyncio.TimerHandle | None = None
        self._half_close_timer: asyncio.TimerHandle | None = None

        # The time since which no input has arrived, and reading has not been paused or resumed.
        self._quiet_since_s = 0.0

        # The seconds for which the head of the next request has been incomplete.
        self._incomplete_head_s = 0

    @abstractmethod
    def accept(self, stream: ServerStream) -> None:
        """Give a new stream its receiver."""

    def data_received(self, data: bytes) -> None:
        """Parse the input, and have the base class call ``deliver``."""
        if self.is_finished:
            return

        self._quiet_since_s = monotonic()
        self._parts += self._reader.read(data)
        if self.stream is not None:
            self.deliver_soon(len(data))
            return

        # A new request always waits, because one of the other events may report the end of the idle
        # connection over which the receiver would forward the request.
        self.deliver_in_batch()
        if len(data) >= BUFFER_BYTES:  # Until the delivery, nothing else would limit the input.
            self.set_reading(False)

    def deliver(self) -> None:
        """Start the next stream if there is none, and pass on the input of its request."""
        parts = self._parts
        error = self._reader.error

        # Start a stream. An invalid head needs one too, for its error response.
        stream = self.stream
        can_start = stream is None and not self.is_full and not self.is_finished
        if can_start and (parts or error):
            request = parts[0].head if parts else None
            if request is None:
                request = self._placeholder_request()
            stream = _Stream(self, request)
            self.stream = stream
            self.open_connections.requests += 1
            self._incomplete_head_s = 0
            self.accept(stream)

        # Pass on the parts of its request. Stop if the receiver ends the stream.
        while stream is not None and stream is self.stream and not stream.is_request_received:
            if error and self._is_current_request_invalid():
                stream.reject(error)
                break
            if not parts:
                break

            part = parts.popleft()
            stream.is_request_received = part.is_last
            stream.receiver.on_part(part)
            # A response that was complete before its request has left the stream in progress.
            if stream.is_response_sent and stream.is_request_received and stream is self.stream:
                self.end_stream(stream)

        self.pause_or_resume_reading()

    def _is_current_request_invalid(self) -> bool:
        """Return True if the reader's error is known to belong to the request being delivered.

        The invalid input follows all waiting parts. If only one part waits, and does not end its
        request, that request can never be completed, so the part is not worth delivering.
        """
        parts = self._parts
        if not parts:
            return True
        return len(parts) == 1 and not parts[0].is_last

    def _placeholder_request(self) -> Http1Request:
        """Return a request that stands for an invalid head, whose error response needs a stream."""
        method = self._reader.rejected_method
        return Http1Request(headers=[], by_name={}, method=method, target=b"", authority=None)

    def pause_or_resume_reading(self) -> None:
        """Read while the stream wants input and no earlier input waits. Otherwise, pause.

        Reading also continues after a complete request, in order to notice a client that leaves.
        """
        stream = self.stream
        reader = self._reader
        is_wanted = stream is None or stream.is_request_received or stream.wants_input
        has_waiting_input = self._parts or reader.unparsed or reader.error
        should_read = is_wanted and not has_waiting_input
        if should_read != self.is_reading and not self.is_finished:
            self.set_reading(should_read)
            # An end of input that arrived during a pause is seen only now. Restarting the time
            # lets ``eof_received`` still treat it as a half-close.
            self._quiet_since_s = monotonic()

    def on_writable(self) -> None:
        if self.stream is None:
            self.deliver()
        else:
            self.stream.receiver.on_writable()

    def end_stream(self, stream: _Stream) -> None:
        """Continue with the next request or close, after a complete response."""
        request = stream.request
        reader = self._reader
        self._detach(stream)

        is_reusable = stream.allows_next_request and stream.is_request_received
        if not is_reusable or self.has_eof:
            self._close_after_response(stream)
            return

        if request.upgrade:  # The response did not switch protocols, so HTTP continues.
            self._parts += reader.decline_upgrade()
        # ``deliver`` handles a pipelined request, and resumes the reading.
        if self._parts or reader.error or not self.is_reading:
            self.loop.call_soon(self.deliver)  # Other connections get a turn first.

    def _close_after_response(self, stream: _Stream) -> None:
        """Close at once, or after ``_LINGER_S`` if the client may still be sending."""
        self.is_finished = True
        has_more_input = self._parts or self._reader.error
        client_expects_keep_alive = stream.request.keeps_alive  # It may send another request.
        is_mid_request = not stream.is_request_received
        may_send_more = is_mid_request or client_expects_keep_alive or has_more_input
        if may_send_more and not self.has_eof:
            self.write_eof()
            self.set_reading(True)  # ``data_received`` discards the input from now on.
            self._linger_timer = self.loop.call_later(_LINGER_S, self.close)
        else:
            self.close()

    def break_off(self, stream: _Stream) -> None:
        """Close the connection, so that an incomplete response cannot look complete."""
        self._detach(stream)
        self.is_finished = True
        if stream.framing == "close":  # A normal close would mark the end of this body.
            self.reset()
        else:
            self.close()

    def take_over(self, stream: _Stream) -> TunnelEnd:
        self._detach(stream)
        self.is_finished = True
        self._reader.close()
        return TunnelEnd.taking_over(self, self._reader.unparsed)

    def _detach(self, stream: _Stream) -> None:
        self.stream = None
        self.open_connections.requests -= 1
        del stream.receiver  # The receiver refers to its stream.

    def eof_received(self) -> bool:
        """Treat the end of the input as a half-close, or as a client that has left."""
        self.deliver()
        self.has_eof = True

        stream = self.stream
        if stream is None:
            self.close()
        elif stream.is_request_received and monotonic() - self._quiet_since_s < _HALF_CLOSE_S:
            self._half_close_timer = self.loop.call_later(
                _HALF_CLOSED_S_MAX, self._end_half_closed_wait
            )
            stream.receiver.on_half_close()
        else:
            receiver = stream.receiver
            self.break_off(stream)
            receiver.on_error(CLOSED)
        return True  # Tell asyncio not to close the transport itself.

    def _end_half_closed_wait(self) -> None:
        """Disconnect a half-closed client whose response has still not started."""
        if self.awaits_response:
            self.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_finished = True
        super().connection_lost(exc)

        stream = self.stream
        if stream is not None:
            receiver = stream.receiver
            self._detach(stream)
            receiver.on_error(CLOSED)
        if self._linger_timer is not None:
            self._linger_timer.cancel()
        if self._half_close_timer is not None:
            self._half_close_timer.cancel()
        self._reader.close()

    @property
    def awaits_response(self) -> bool:
        """Whether a request is in progress whose response has not started."""
        return self.stream is not None and self.stream.framing is None

    def close_if_unused(self) -> None:
        """Reject a request whose head takes longer than ``HEAD_S_MAX`` to arrive.

        The listener calls this method of ``Connection`` every second, so that each kind of
        connection can apply its time limits. An idle HTTP/1.1 connection has no time limit.
        """
        is_receiving_head = self.stream is None and self.is_reading and self._reader.is_in_request
        if is_receiving_head:
            self._incomplete_head_s += 1
            if self._incomplete_head_s > HEAD_S_MAX:
                self._reader.time_out(HEAD_S_MAX)
                self.deliver()

    def close_if_abandoned(self, paused_s: float) -> None:
        """Abort if the client has left while it waited for a response.

        A paused connection sees no end of input, so ask the socket once the pause exceeds
        ``paused_s``.
        """
        is_long_paused = not self.is_reading and monotonic() - self._quiet_since_s > paused_s
        if is_long_paused and self.awaits_response and self.has_hung_up():
            self.transport.abort()

    @property
    def is_idle(self) -> bool:
        return self.stream is None and not (self._parts or self._reader.is_in_request)

    def close_if_idle(self) -> None:
        """Close the connection now if it is between two requests."""
        if self.is_idle:
            self.close()


class _Stream:
    """A ``ServerStream``, which chooses the framing of its response."""

    receiver: Receiver[Request]

    def __init__(self, connection: Http1Server, request: Http1Request) -> None:
        self._connection = connection
        self.request = request

        # Whether the connection stays open. The client's wish is overruled by some responses.
        self.allows_next_request = request.keeps_alive

        # The framing of the response, or None until the response starts.
        self.framing: Framing | None = None

        self.is_request_received = False  # Whether the last part of the request has been delivered.
        self.is_response_sent = False  # Whether the last part of the response has been written.

        # False while the receiver has paused the request's body with `set_reading`.
        self.wants_input = True

    @property
    def is_full(self) -> bool:
        return self._connection.is_full

    def send(self, part: Part[Response]) -> None:
        connection = self._connection
        response = part.head
        data = b""
        if connection.stream is not self:
            return

        if response is not None:
            # Comparing the status first saves the call of a property for most responses.
            if response.status < 200 and response.is_interim:
                if not self.request.is_http_10:  # HTTP/1.0 has no interim responses.
                    connection.write(encode_response(response))
                return
            data = self._start(response)

        if self.framing != "none":
            data += encode_chunk(part) if self.framing == "chunks" else part.data
        if not part.is_last:
            connection.write(data)
            return

        connection.write_last(data)
        self.is_response_sent = True
        if self.is_request_received:
            connection.end_stream(self)
        elif not self.allows_next_request:
            connection.write_eof()

    def _start(self, response: Response) -> bytes:
        """Decide how the response ends and whether the connection stays open. Return the head."""
        request = self.request
        if response.upgrade:
            self.framing = "length"  # This passes on the new protocol's bytes unchanged.
        elif has_no_body(request.method, response.status):
            self.framing = "none"
        elif b"content-length" in response.by_name:
            self.framing = "length"
        else:
            self.framing = "close" if request.is_http_10 else "chunks"

        leaves_request_unread = response.ends_upload and not self.is_request_received
        is_stopping = self._connection.open_connections.is_stopping
        if leaves_request_unread or self.framing == "close" or is_stopping:
            self.allows_next_request = False

        if not self.allows_next_request:
            connection_header = b"close"
        elif request.is_http_10:
            connection_header = b"keep-alive"
        else:
            connection_header = b""
        return encode_response(response, self.framing, connection_header)

    def set_reading(self, is_wanted: bool) -> None:
        if is_wanted != self.wants_input and self._connection.stream is self:
            self.wants_input = is_wanted
            self._connection.pause_or_resume_reading()

    def half_close(self) -> None:
        """Do nothing, because the connection closes by itself after its last response."""

    def abort(self) -> None:
        """End the stream now. If the response is incomplete, the connection closes too."""
        connection = self._connection
        if connection.stream is not self:
            return

        if self.is_response_sent:
            connection.end_stream(self)
        else:
            connection.break_off(self)

    def reject(self, reason: str) -> None:
        """End the stream because its request is invalid. The receiver may first send a response."""
        self.allows_next_request = False
        self.receiver.on_error(StreamError("invalid", reason))
        self.abort()

    def refuse(self) -> bool:
        """Return False, because HTTP/1.1 cannot tell a client that it may repeat its request."""
        return False

    def take_over(self) -> TunnelEnd:
        return self._connection.take_over(self)
