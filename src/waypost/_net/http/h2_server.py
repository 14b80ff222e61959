"""The server's side of an HTTP/2 connection with prior knowledge (RFC 9113, section 3.3)."""

import asyncio
from abc import abstractmethod
from collections.abc import Sequence
from contextlib import suppress
from itertools import chain
from typing import Final

import ngh2
from ngh2 import ErrorCode, NGH2Error, Setting

from waypost._net.connection import Connections
from waypost._net.http.h2_connection import STREAMS_MAX, Http2Connection, Http2Stream, split_head
from waypost._net.http.stream import (
    CLOSED,
    Header,
    Part,
    Request,
    Response,
    ServerStream,
    StreamError,
    without,
)

HEADS_BYTES_MAX: Final = 8_192 * STREAMS_MAX
"""The limit on the headers of all open streams, which compression makes cheap for a client to send.

It gives each stream the 8 KiB that gRPC allows by default.
"""
_FIELD_BYTES: Final = 32
"""The overhead that a header's size includes (section 6.5.2)."""
_PER_HOP: Final = (b"te", b"host", b"proxy-authorization")
"""The hop-by-hop headers that nghttp2 allows, and ``Host``."""


class Http2Server(Http2Connection):
    """Turns the client's streams into ``ServerStream`` objects."""

    def __init__(self, open_connections: Connections) -> None:
        super().__init__(open_connections, ngh2.Role.SERVER)
        self.heads_size = 0
        self._is_going_away = False

    @abstractmethod
    def accept(self, stream: ServerStream) -> None:
        """Give a new stream its receiver."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.start({Setting.MAX_CONCURRENT_STREAMS: STREAMS_MAX})

    def on_event(self, event: ngh2.Event) -> None:
        if type(event) is not ngh2.RequestReceived:
            return
        stream = self.streams[event.stream_id] = _Stream(self, event.stream_id)
        self.accept(stream)
        if stream.make_room(event.headers):
            stream.head = request = _request_of(event.headers, not event.end_stream)
            stream.has_last, stream.wants_body = event.end_stream, request.method != b"HEAD"
            self.changed[stream] = None

    @property
    def awaits_response(self) -> bool:
        return any(isinstance(each, _Stream) and each.awaits for each in self.streams.values())

    def close_if_idle(self) -> None:
        """Send a GOAWAY. nghttp2 ends the connection after the streams that it has accepted."""
        if not self._is_going_away:
            self._is_going_away = True
            with suppress(NGH2Error):
                self.http2.send_goaway()
            self.write_soon()


class _Stream(Http2Stream[Response, Request]):
    """A ``ServerStream``."""

    connection: Http2Server
    wants_body = awaits = True
    _heads_size = 0

    def make_room(self, fields: Sequence[Header]) -> bool:
        """Count headers toward the connection's limit, or reset the stream and return False."""
        size = sum(map(len, chain.from_iterable(fields))) + _FIELD_BYTES * len(fields)
        self._heads_size += size
        self.connection.heads_size += size
        if self.connection.heads_size > HEADS_BYTES_MAX:
            self.connection.error = StreamError("invalid", "its headers use too much memory")
        return self.connection.error is None

    def take_trailers(self, trailers: Sequence[Header]) -> None:
        if self.make_room(trailers):
            super().take_trailers(without(trailers, _PER_HOP))

    def deliver(self) -> None:
        if self.error is not None or self.connection.error is not None:
            # No response can reach the client, so the rest of its request is not worth forwarding.
            receiver = self.receiver
            self.abort()
            receiver.on_error(CLOSED)
        else:
            super().deliver()

    def send(self, part: Part[Response]) -> None:
        if not self.is_open:
            return
        if part.data and not self.wants_body:
            part = Part(part.head, b"", part.is_last)
        http2, is_all = self.connection.http2, False
        try:
            if (response := part.head) is not None:
                fields = (b":status", b"%d" % response.status), *response.headers
                if response.status < 200:
                    if not self.connection.is_full:  # No window limits interim responses.
                        http2.send_informational_response(self.id, fields)
                        self.connection.write_soon()
                    return
                self.awaits, is_all = False, part.is_last and not (part.data or part.trailers)
                http2.send_response(self.id, fields, end_stream=is_all)
            self.send_body(part, is_all)
        except NGH2Error:
            self.fail(CLOSED)

    def abort(self) -> None:
        if not self.is_sent:
            self.reset(ErrorCode.INTERNAL_ERROR)
        elif self.is_open:  # A reset would drop the part of the response that has not been written.
            self.detach()
            self.connection.write_soon()

    def detach(self) -> None:
        self.connection.heads_size -= self._heads_size
        super().detach()


def _request_of(fields: Sequence[Header], has_body: bool) -> Request:
    """Convert the fields, whose pseudo-headers nghttp2 has checked to be unique and first."""
    pseudo = {name: value for name, value in fields[:4] if name[:1] == b":"}
    headers, by_name = split_head(fields, len(pseudo))
    request = Request(
        headers,
        by_name,
        pseudo[b":method"],
        pseudo.get(b":path", b""),
        pseudo.get(b":authority") or by_name.get(b"host", b""),
        has_body,
        b"te" in by_name,  # Only the value "trailers" is allowed.
    )
    if request.accepts_trailers or b"host" in by_name or b"proxy-authorization" in by_name:
        request.headers = [each for each in headers if each[0] not in _PER_HOP]
        for name in _PER_HOP:
            by_name.pop(name, None)
    return request
