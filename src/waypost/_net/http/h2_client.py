"""The client's side of an HTTP/2 connection, which carries many streams at a time.

To notice a dead server, the client sends an empty SETTINGS frame, which the server must
acknowledge. A PING would serve as well, but a gRPC server disconnects a client that pings it more
often than every five minutes (gRFC A8). Tomcat 10 disconnects after about ten frames of either kind
without a request in between. The SETTINGS frame is called a *probe*. If no request has been sent
since the latest probe, the client first opens a new connection, which is called a *test*. It sends
another probe only if that test fails.

``waypost run`` assumes that a request is in flight if a connection's client has sent the last data.
After a response to another stream or to a probe, the server has sent the last data, although a
request may still wait. The client then sends a window update of one byte, to be the last again.
"""

import asyncio
import errno
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

import ngh2
from ngh2 import ErrorCode, NGH2Error, Setting

from waypost._net.connection import Connections
from waypost._net.http.h2_connection import (
    STREAMS_MAX,
    Http2Connection,
    Http2Stream,
)
from waypost._net.http.h2_headers import has_too_long
from waypost._net.http.stream import (
    ClientStream,
    Header,
    Part,
    Request,
    Response,
    StreamError,
    error_of_loss,
    index_of,
)
from waypost._os.tasks import start_task

PROBE_AFTER_S: Final = 5
"""The silence after which a connection with streams probes its server. A probe has nine bytes."""
PROBE_REQUEST_AFTER_S: Final = 25
"""The silence before a probe while a request waits, whose handler may block the whole server."""
_TEST_S: Final = 5
"""How long a new connection has to show that the server is alive, before a probe follows."""
PROBE_TIMEOUT_S: Final = 20
"""How long a server may take to acknowledge a probe, as for gRPC's keepalive by default."""


class Http2Client(Http2Connection):
    """Opens streams, as far as the server's settings and its GOAWAY allow.

    Attributes:
        ready: A future that completes when the server's settings have arrived. It fails with an
            ``OSError`` with the number EPROTO if the connection ends before that.
        streams_max: The number of streams that the connection can carry at a time.
    """

    def __init__(
        self,
        open_connections: Connections,
        scheme: bytes,
        unused_s: float,
        connect_again: Callable[[], Awaitable["Http2Client"]],
    ) -> None:
        """Prepare a connection, which closes itself after ``unused_s`` without traffic.

        ``connect_again`` returns another connection to the server once that has sent its settings.
        """
        super().__init__(open_connections, ngh2.Role.CLIENT)
        self._scheme = scheme
        self._unused_s = unused_s
        self.ready: asyncio.Future[None] = self.loop.create_future()
        self.streams_max = STREAMS_MAX
        self._silent_s = 0
        """The seconds since the server last sent data or passed a test."""
        self._unanswered_s = 0
        """The age of the probe that waits for its acknowledgment, or 0 if there is none."""
        self._updates = 0
        """The number of window updates that ``_show_request`` has sent."""
        self._connect_again = connect_again
        self._may_probe = False
        """Whether a request has been sent since the latest probe."""
        self._test: asyncio.Task[None] | None = None
        self._waiting: Http2Stream | None = None
        """The oldest stream that had no response at the latest call of ``close_if_unused``."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.start({Setting.ENABLE_PUSH: 0})

    @property
    def is_usable(self) -> bool:
        """Whether the connection accepts further streams, now or after others have ended."""
        return (
            self.error is None and self.http2.can_send_request and not self.transport.is_closing()
        )

    @property
    def has_room(self) -> bool:
        """Whether another stream would be sent at once.

        A stream that the server does not read can use up the window of the whole connection.
        """
        has_stream = len(self.streams) < self.streams_max
        return has_stream and self.is_usable and self.http2.remote_window_size > 0

    def open_stream(self) -> ClientStream:
        """Return the stream for a request, which must be sent at once."""
        return Http2Stream(self, 0)  # ``send_head`` assigns the id.

    def send_head(self, stream: Http2Stream, head: Request, is_all: bool) -> None:
        fields = [
            (b":method", head.method),
            (b":scheme", self._scheme),
            (b":authority", head.authority or b""),
            (b":path", head.target),
            *head.headers,
        ]
        if head.accepts_trailers:
            fields.append((b"te", b"trailers"))

        stream.id = self.http2.send_request(self.to_send(fields), end_stream=is_all)
        self.streams[stream.id] = stream
        self._may_probe = True

    def send_abort(self, stream: Http2Stream) -> None:
        if stream.id:
            self.http2.reset_stream(stream.id, ErrorCode.CANCEL)

    def data_received(self, data: bytes) -> None:
        self._silent_s = 0
        self._unanswered_s = 0
        super().data_received(data)
        if self._waiting is not None:
            self._show_request()

    def _show_request(self) -> None:
        """Send a window update if a request still waits for its response."""
        stream = self._waiting
        if stream is None or stream.has_response or not stream.is_open:
            return
        with suppress(NGH2Error):
            # Envoy disconnects a client that sends more than two needless updates per stream.
            # A client's ids are 1, 3, 5 and so on, so the limit is twice the streams so far.
            if self._updates < self.http2.next_stream_id - 1:
                self._updates += 1
                stream.window_size += 1
                self.http2.set_local_window_size(stream.window_size, stream_id=stream.id)
                self.write_soon()

    def on_event(self, event: ngh2.Event) -> None:
        if type(event) is ngh2.ResponseReceived:
            if (stream := self.streams.get(event.stream_id)) is not None:
                stream.has_response = True
                self.changed[stream] = None
                if (fields := self.received(stream, event.headers)) is not None:
                    stream.head = _response_of(fields)
                    stream.has_last = event.end_stream
        elif type(event) is ngh2.InformationalResponseReceived:
            stream = self.streams.get(event.stream_id)
            if stream is not None and not has_too_long(event.headers):
                stream.receiver.on_part(Part(_response_of(event.headers)))
        elif type(event) is ngh2.SettingsReceived:
            # Treat a limit of 0 as 1, so that a stream waits in nghttp2. Otherwise, no connection
            # would ever have room, and new ones would be opened endlessly.
            limit = event.settings.get(Setting.MAX_CONCURRENT_STREAMS, self.streams_max)
            self.streams_max = min(max(limit, 1), STREAMS_MAX)
            if not self.ready.done():
                self.ready.set_result(None)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        if self._test is not None:
            self._test.cancel()

        if not self.ready.done():
            is_lost = self.error == error_of_loss(exc)
            why = "it closed the connection" if is_lost else "it sent something else"
            self.ready.set_exception(OSError(errno.EPROTO, why))

    def close_if_unused(self) -> None:
        """Probe or test a silent server, and close the connection if it is dead or unused."""
        # Counting the calls, unlike a clock, ignores the time for which this process was suspended.
        self._silent_s += 1
        self._waiting = next(
            (stream for stream in self.streams.values() if not stream.has_response), None
        )
        if self._silent_s == 1:
            self._show_request()

        may_probe_early = self._may_probe and self._waiting is None
        probe_after_s = PROBE_AFTER_S if may_probe_early else PROBE_REQUEST_AFTER_S
        is_test_due = not self._may_probe and self._silent_s == probe_after_s - _TEST_S

        if self.streams and self.open_connections.is_patient:
            self._unanswered_s = 0
        elif self._unanswered_s >= PROBE_TIMEOUT_S:
            self.fail(StreamError("silent", f"{self._silent_s} s"))
        elif self._unanswered_s:
            self._unanswered_s += 1
        elif self.streams and self._silent_s >= probe_after_s:
            self._probe()
        elif self.streams and is_test_due:
            self._test = start_task("server test", self._test_server)
        elif self._silent_s > self._unused_s:
            self.close_if_idle()

    def _probe(self) -> None:
        self._unanswered_s = 1
        self._may_probe = False
        with suppress(NGH2Error):
            self.http2.update_settings({})
        self.write_soon()

    async def _test_server(self) -> None:
        """Open and close another connection. If that works, the server's silence starts again."""
        # A failure does not prove that the server is dead: one that is stopping refuses new
        # connections, but still serves this one. The probe that follows decides.
        with suppress(Exception):
            async with asyncio.timeout(_TEST_S):
                connection = await self._connect_again()
                connection.close_if_idle()
            self._silent_s = min(self._silent_s, 1)

    def close_if_idle(self) -> None:
        if self.ready.done() and not self.streams:
            with suppress(NGH2Error):
                self.http2.send_goaway()
            self.close()


def _response_of(fields: Sequence[Header]) -> Response:
    """Convert the fields, whose only pseudo-header nghttp2 has checked to be a status."""
    (_, status), *headers = fields
    by_name = dict(headers)
    if len(by_name) != len(headers):  # A name is repeated.
        by_name = index_of(headers)
    return Response(headers, by_name, int(status))
