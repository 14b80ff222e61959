"""The client's side of an HTTP/1.1 connection, which carries one stream at a time.

A connection is reusable only if its request and its response have both ended, and no further byte
has arrived.
"""

from abc import abstractmethod
from collections import deque
from time import monotonic

from waypost._base.net.connection import BatchedConnection, Connections
from waypost._base.net.http.h1_codec import Framing, Http1Response, encode_chunk, encode_request
from waypost._base.net.http.h1_parsers import ResponseReader
from waypost._base.net.http.stream import (
    CLOSED,
    ClientStream,
    Part,
    Receiver,
    Request,
    Response,
    StreamError,
    error_of_loss,
)
from waypost._base.net.tunnel import TunnelEnd


class Http1Client(BatchedConnection):
    """Reads the responses, and decides whether the connection can carry another request."""

    def __init__(self, open_connections: Connections) -> None:
        super().__init__(open_connections)
        self.stream: _Stream | None = None
        self.reader = ResponseReader()
        self.received_s = monotonic()
        self._parts = deque[Part[Http1Response]]()  # Parsed input that waits for `deliver`.

    def open_stream(self) -> ClientStream:
        """Return the stream for a request. The connection must be new or reusable."""
        self.stream = _Stream(self)
        return self.stream

    @abstractmethod
    def on_reusable(self, response: Http1Response) -> None:
        """Keep the connection for another request, after this response."""

    def on_request_lost(self) -> None:
        """Note that the server has ended the connection instead of responding."""

    def data_received(self, data: bytes) -> None:
        # No request waits for this input. For example, a server may send the status 408 before it
        # closes an idle connection.
        if self.stream is None:
            self.abort()
        else:
            self.received_s = monotonic()
            self._parts += self.reader.read(data)
            self.deliver_soon(len(data))

    def deliver(self) -> None:
        while self._parts and self.stream is not None:
            stream = self.stream
            part = self._parts.popleft()
            receiver = stream.receiver
            response = part.head
            # An interim response, such as "100 Continue", is passed on but not recorded.
            if response is not None and (response.status >= 200 or response.upgrade):
                stream.response = response

            if part.is_last:
                stream.is_received = True
                if stream.is_sent:
                    self.end_stream(stream)
            receiver.on_part(part)

        if self.reader.error:
            self.fail(StreamError("invalid", self.reader.error))

    def end_stream(self, stream: _Stream) -> None:
        """Reuse or close the connection, after both messages have ended."""
        response = stream.response
        assert response is not None
        self._detach()

        # A server that has not read a body may take it for another request, and respond again.
        has_request_body = stream.body_sent_s != 0
        may_be_unread = has_request_body and (
            stream.body_sent_s > self.received_s  # The response came before the end of the body.
            or response.status >= 300  # The request was redirected or refused.
            or stream.method in (b"GET", b"HEAD")  # The server expects no body.
            or self.transport.get_write_buffer_size() > 0
        )
        has_unsent_output = self._postponed  # The output that waits for the next batch of writes.
        is_unusable = has_unsent_output or self.reader.error or stream.is_half_closed
        if may_be_unread or is_unusable or not response.keeps_alive:
            self.close()
            return

        if not self.is_reading:
            self.set_reading(True)
        self.on_reusable(response)

    def on_writable(self) -> None:
        if self.stream is not None:
            self.stream.receiver.on_writable()

    def eof_received(self) -> None:
        self.deliver()
        response = self.stream.response if self.stream else None
        # A response without a length or chunks ends with the connection, unless that was reset.
        if response and response.framing == "close" and not self.was_reset():
            self._parts.append(Part(is_last=True))
            self.deliver()

        # Without a request in progress, close normally before ``fail`` aborts the transport. The
        # transport may run inside a TLS connection that later transports can reuse (see
        # ``reusable_tls``), and an abort would end that connection too.
        if self.stream is None:
            self.close()
        self.fail(CLOSED)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self.deliver()
        self.fail(error_of_loss(exc))
        self.reader.close()

    def fail(self, error: StreamError) -> None:
        """Close the connection, and pass the reason to its stream."""
        stream = self.stream
        if stream is None:
            self.abort()
            return

        receiver = stream.receiver
        self.abort()
        if stream.response is None:
            self.on_request_lost()
        receiver.on_error(error)

    def abort(self) -> None:
        """Close the connection at once, without a callback to its stream."""
        self._detach()
        if not self.transport.is_closing():
            self.transport.abort()

    def take_over(self) -> TunnelEnd:
        """Hand the transport and the undelivered input to a tunnel, after the status 101."""
        self._detach()
        self.reader.close()
        return TunnelEnd.taking_over(self, b"".join(part.data for part in self._parts))

    def _detach(self) -> None:
        if self.stream is not None:
            del self.stream.receiver  # The receiver refers to its stream.
            self.stream = None


class _Stream:
    """A ``ClientStream``, which chooses the framing of its request."""

    receiver: Receiver[Response]

    def __init__(self, connection: Http1Client) -> None:
        self._connection = connection
        self.method = b""
        self._framing: Framing = "length"
        self.response: Http1Response | None = None  # The head of the final response.

        # The time of the latest part of the body, or 0 if the body is empty so far.
        self.body_sent_s = 0.0

        self.is_sent = False  # Whether the last part of the request has been written.
        self.is_received = False  # Whether the last part of the response has arrived.
        self.is_half_closed = False

    @property
    def is_full(self) -> bool:
        return self._connection.is_full

    def send(self, part: Part[Request]) -> None:
        connection = self._connection
        request = part.head
        data = b""
        if connection.stream is not self:
            return

        if request is not None:
            if request.has_body and b"content-length" not in request.by_name:
                self._framing = "chunks"
            data = encode_request(request, self._framing)
            self.method = request.method
            connection.reader.expect(request.method, bool(request.upgrade))

        data += encode_chunk(part) if self._framing == "chunks" else part.data
        if part.data or self.body_sent_s:  # An empty last part counts too, if a body precedes it.
            self.body_sent_s = monotonic()
        self.is_sent = part.is_last
        if part.is_last:
            connection.write_last(data)
        else:
            connection.write(data)

        if self.is_sent and self.is_received:
            connection.end_stream(self)
        elif request is not None and connection.transport.is_closing():
            connection.fail(CLOSED)

    def set_reading(self, is_wanted: bool) -> None:
        if self._connection.stream is self:
            self._connection.set_reading(is_wanted)

    def half_close(self) -> None:
        if self._connection.stream is self:
            self.is_half_closed = True
            self._connection.write_eof()

    def abort(self) -> None:
        if self._connection.stream is self:
            self._connection.abort()

    def refuse(self) -> bool:
        return False

    def take_over(self) -> TunnelEnd:
        return self._connection.take_over()
