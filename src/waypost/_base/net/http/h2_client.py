"""The client's side of an HTTP/2 connection, which carries many streams at a time.

While streams are open, the client has two ways to find out whether a silent server is alive:

- The client probes a connection with an empty SETTINGS frame, which the server must acknowledge. If
  it does not, the connection fails. The client sends no PING, because a gRPC server disconnects a
  client that pings it more often than every five minutes (gRFC A8).
- The client opens a second connection to the server as a test, and closes it at once. If that
  succeeds, the next probe is postponed. It is tried only if no request has been sent since the
  latest probe, because Tomcat 10 disconnects after about ten probes without a request in between.

The client also helps ``waypost run``, which lets a server finish its requests before it stops. See
``_signal_waiting_request``.
"""

import asyncio
import errno
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

import ngh2
from ngh2 import ErrorCode, NGH2Error, Setting

from waypost._base.net.connection import Connections
from waypost._base.net.http.h2_connection import STREAMS_MAX, Http2Connection, Http2Stream
from waypost._base.net.http.h2_headers import has_too_long
from waypost._base.net.http.stream import (
    ClientStream,
    Header,
    Part,
    Request,
    Response,
    StreamError,
    error_of_loss,
    index_of,
)
from waypost._base.os.tasks import start_task

# The silence before a probe, if the server has begun to respond to all requests.
PROBE_AFTER_S: Final = 5

# The silence before a probe in all other cases. See `_test_silent_server`.
LATE_PROBE_AFTER_S: Final = 25

# How long before a probe the test connection starts, and how long it may take.
_TEST_CONNECTION_S: Final = 5

# How long a server may take to acknowledge a probe, as for gRPC's keepalive by default.
PROBE_TIMEOUT_S: Final = 20


class Http2Client(Http2Connection):
    """Opens streams, as far as the server's settings and its GOAWAY allow."""

    def __init__(
        self,
        open_connections: Connections,
        scheme: bytes,
        unused_s: float,
        connect_again: Callable[[], Awaitable[Http2Client]],
    ) -> None:
        """Prepare a connection, which closes itself after ``unused_s`` without traffic.

        ``connect_again`` returns another connection to the server once that has sent its settings.
        """
        super().__init__(open_connections, ngh2.Role.CLIENT)
        self._scheme = scheme
        self._unused_s = unused_s

        # A future that completes when the server's settings have arrived. It fails with an
        # `OSError` with the number EPROTO if the connection ends before that.
        self.ready: asyncio.Future[None] = self.loop.create_future()

        # The number of streams that the connection can carry at a time.
        self.streams_max = STREAMS_MAX

        # The seconds since the server last sent data or accepted a test connection.
        self._silent_s = 0

        # The age of the unacknowledged probe, counted from 1, or 0 if there is no such probe.
        self._probe_age_s = 0

        # The number of window updates that `_signal_waiting_request` has sent.
        self._signal_count = 0

        self._connect_again = connect_again
        self._has_request_since_probe = False
        self._connection_test: asyncio.Task[None] | None = None

        # The oldest stream that had no response at the latest call of `close_if_unused`.
        self._oldest_unanswered: Http2Stream | None = None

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
        is_below_limit = len(self.streams) < self.streams_max
        return is_below_limit and self.is_usable and self.http2.remote_window_size > 0

    def open_stream(self) -> ClientStream:
        """Return the stream for a request, which must be sent at once."""
        return Http2Stream(self, 0)  # ``send_head`` assigns the id.

    def send_head(self, stream: Http2Stream, head: Request, ends_message: bool) -> None:
        fields = [
            (b":method", head.method),
            (b":scheme", self._scheme),
            (b":authority", head.authority or b""),
            (b":path", head.target),
            *head.headers,
        ]
        if head.accepts_trailers:
            fields.append((b"te", b"trailers"))

        stream.id = self.http2.send_request(self.fit_to_peer_limit(fields), end_stream=ends_message)
        self.streams[stream.id] = stream
        self._has_request_since_probe = True

    def send_abort(self, stream: Http2Stream) -> None:
        if stream.id:
            self.http2.reset_stream(stream.id, ErrorCode.CANCEL)

    def data_received(self, data: bytes) -> None:
        self._silent_s = 0
        self._probe_age_s = 0
        super().data_received(data)
        if self._oldest_unanswered is not None:
            self._signal_waiting_request()

    def _signal_waiting_request(self) -> None:
        """Send a needless window update of one byte, if a request still waits for its response.

        ``waypost run`` cannot see the requests of the server that it runs. It reads the kernel's
        TCP counters instead, and concludes that a request is in progress if the client has sent the
        latest data. A response on another stream, or to a probe, would thus hide a request that
        still waits. After the update, the client has sent the latest data again.
        """
        stream = self._oldest_unanswered
        if stream is None or stream.has_response or not stream.is_open:
            return
        with suppress(NGH2Error):
            # Envoy disconnects a client that sends more than two needless updates per stream.
            # A client's ids are 1, 3, 5 and so on, so the limit is twice the streams so far.
            if self._signal_count < self.http2.next_stream_id - 1:
                self._signal_count += 1
                stream.window_size += 1
                self.http2.set_local_window_size(stream.window_size, stream_id=stream.id)
                self.write_soon()

    def on_event(self, event: ngh2.Event) -> None:
        if type(event) is ngh2.ResponseReceived:
            stream = self.streams.get(event.stream_id)
            if stream is not None:
                stream.has_response = True
                self.changed[stream] = None
                fields = self.check_lengths(stream, event.headers)
                if fields is not None:
                    stream.head = _response_of(fields)
                    stream.has_end_arrived = event.end_stream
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
        if self._connection_test is not None:
            self._connection_test.cancel()

        if not self.ready.done():
            is_lost = self.error == error_of_loss(exc)
            why = "it closed the connection" if is_lost else "it sent something else"
            self.ready.set_exception(OSError(errno.EPROTO, why))

    def close_if_unused(self) -> None:
        """Count a second of silence, and close the connection if it is dead or unused.

        Call this method every second. Counting the calls, unlike a clock, ignores the time for
        which this process was suspended.
        """
        self._silent_s += 1
        unanswered = (stream for stream in self.streams.values() if not stream.has_response)
        self._oldest_unanswered = next(unanswered, None)
        if self._silent_s == 1:  # The silence has just begun.
            self._signal_waiting_request()

        if self.streams and self.open_connections.keeps_connections:
            self._probe_age_s = 0  # The streams are configured to wait for a silent server.
        elif self._probe_age_s:
            self._wait_for_probe()
        elif self.streams:
            self._test_silent_server()
        elif self._silent_s > self._unused_s:
            self.close_if_idle()

    def _test_silent_server(self) -> None:
        """Send a probe or start a test connection, if the silence has lasted long enough.

        - No request was sent since the latest probe: a test after 20 s, and a probe after 25 s.
        - A request waits for its response: a probe after 25 s. The request's handler may be
          blocking the whole server, so an earlier probe could fail although the server is alive.
        - All requests have a response: a probe after 5 s.
        """
        if not self._has_request_since_probe:
            if self._silent_s == LATE_PROBE_AFTER_S - _TEST_CONNECTION_S:
                self._connection_test = start_task("server test", self._try_connection)
            probe_after_s = LATE_PROBE_AFTER_S
        elif self._oldest_unanswered is not None:
            probe_after_s = LATE_PROBE_AFTER_S
        else:
            probe_after_s = PROBE_AFTER_S

        if self._silent_s >= probe_after_s:
            self._probe()

    def _wait_for_probe(self) -> None:
        """Count another second without an acknowledgment, or fail if the probe has timed out."""
        if self._probe_age_s >= PROBE_TIMEOUT_S:
            self.fail(StreamError("silent", f"{self._silent_s} s"))
        else:
            self._probe_age_s += 1

    def _probe(self) -> None:
        self._probe_age_s = 1
        self._has_request_since_probe = False
        with suppress(NGH2Error):
            self.http2.update_settings({})
        self.write_soon()

    async def _try_connection(self) -> None:
        """Open and close a test connection. If that works, postpone the next probe."""
        # A failure does not prove that the server is dead: one that is stopping refuses new
        # connections, but still serves this one. The probe that follows decides.
        with suppress(Exception):
            async with asyncio.timeout(_TEST_CONNECTION_S):
                connection = await self._connect_again()
                connection.close_if_idle()
            # Restart the count at 1. From 0, the next second would look like a new silence, and
            # ``close_if_unused`` would signal the waiting request again.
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
