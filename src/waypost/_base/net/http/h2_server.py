"""The server's side of an HTTP/2 connection with prior knowledge (RFC 9113, section 3.3)."""

import asyncio
from abc import abstractmethod
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import ngh2
from ngh2 import ErrorCode, NGH2Error, Setting

from waypost._base.net.connection import Connections
from waypost._base.net.http.h2_connection import (
    STREAMS_MAX,
    STREAMS_WITHIN_BUDGET,
    Http2Connection,
    Http2Stream,
)
from waypost._base.net.http.stream import CLOSED, Header, Request, Response, ServerStream, index_of

# The hop-by-hop headers that nghttp2 allows, and Host.
_PER_HOP: Final = frozenset((b"te", b"host", b"proxy-authorization"))


class Http2Server(Http2Connection):
    """Turns the client's streams into ``ServerStream`` objects."""

    def __init__(self, open_connections: Connections) -> None:
        super().__init__(open_connections, ngh2.Role.SERVER)
        self._is_going_away = False
        # The ids of the streams whose response is complete, and whose request is unwanted.
        self._answered_early: list[int] = []

    @abstractmethod
    def accept(self, stream: ServerStream) -> None:
        """Give a new stream its receiver."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.start({Setting.MAX_CONCURRENT_STREAMS: STREAMS_MAX})

    def on_event(self, event: ngh2.Event) -> None:
        if type(event) is not ngh2.RequestReceived:
            return

        stream = Http2Stream(self, event.stream_id)
        self.streams[event.stream_id] = stream
        self.accept(stream)
        self.changed[stream] = None

        fields = self.check_lengths(stream, event.headers)
        if fields is not None:
            request = _request_of(fields, not event.end_stream)
            stream.head = request
            stream.has_end_arrived = event.end_stream
            stream.may_send_body = request.method != b"HEAD"

        # With this many streams, limit the memory that their headers use together.
        if len(self.streams) > STREAMS_WITHIN_BUDGET:
            self.charge_headers(stream, event.headers)

    def deliver(self) -> None:
        """Drop the input of the streams that have failed, and deliver the rest."""
        affected = self.changed if self.error is None else self.streams.values()
        for stream in affected:
            if self.error or stream.error:
                # No response can reach the client, so its request is not worth forwarding.
                stream.discard_input()
                stream.error = CLOSED
        super().deliver()

    def send_head(self, stream: Http2Stream, head: Response, ends_message: bool) -> None:
        fields = self.fit_to_peer_limit(((b":status", b"%d" % head.status), *head.headers))
        if head.status >= 200:
            stream.has_response = True
            self.http2.send_response(stream.id, fields, end_stream=ends_message)
        elif not self.is_full:
            # Flow control does not limit interim responses, so a full connection drops them.
            self.http2.send_informational_response(stream.id, fields)

    def send_abort(self, stream: Http2Stream) -> None:
        if stream.is_sent:
            # A reset now could drop the queued response, so ``_stop_uploads`` sends it later.
            self._answered_early.append(stream.id)
        else:
            self.http2.reset_stream(stream.id, stream.reset_code)

    def write(self, data: bytes = b"") -> None:
        super().write(data)
        if self._answered_early and not (self.is_full or self.error):
            self._stop_uploads()

    def _stop_uploads(self) -> None:
        """Reset each stream in ``_answered_early`` whose response has left (section 8.1)."""
        answered = self._answered_early
        self._answered_early = []
        for stream_id in answered:
            if self.http2.queued_body_size(stream_id):
                self._answered_early.append(stream_id)
            else:
                with suppress(NGH2Error):  # The client may have ended the stream.
                    self.http2.reset_stream(stream_id, ErrorCode.NO_ERROR)
                self.write_soon()

    @property
    def awaits_response(self) -> bool:
        return not all(stream.has_response for stream in self.streams.values())

    def close_if_idle(self) -> None:
        """Send a GOAWAY. nghttp2 ends the connection after the streams that it has accepted."""
        if not self._is_going_away:
            self._is_going_away = True
            with suppress(NGH2Error):
                self.http2.send_goaway()
            self.write_soon()


def _request_of(fields: Sequence[Header], has_body: bool) -> Request:
    """Convert the fields, whose pseudo-headers nghttp2 has checked to be unique and first."""
    by_name = dict(fields)
    if len(by_name) != len(fields):  # A name is repeated.
        by_name = index_of(fields)

    # The pseudo-headers come first, so their number shows where the ordinary headers begin.
    name_count = len(by_name)
    method = by_name.pop(b":method")
    target = by_name.pop(b":path", b"")
    authority = by_name.pop(b":authority", b"") or by_name.get(b"host", b"")
    by_name.pop(b":scheme", None)

    pseudo_header_count = name_count - len(by_name)
    headers = list(fields[pseudo_header_count:])
    accepts_trailers = b"te" in by_name
    request = Request(headers, by_name, method, target, authority, has_body, accepts_trailers)

    # Remove the hop-by-hop headers. Every gRPC call has "te: trailers", so that header is removed
    # in place, which is faster than ``request.remove``.
    if by_name.get(b"te") == b"trailers":
        headers.remove((b"te", by_name.pop(b"te")))
    if not _PER_HOP.isdisjoint(by_name):
        request.remove(_PER_HOP)
    return request
