"""The rules that keep a request off a connection that the server is closing.

A request that is sent while the server closes the connection is lost. A POST then cannot be
retried, because the client cannot know whether the server has read it. This module guards against
two separate causes.

Idle timeouts (``is_too_old``)
    Servers close a connection that has been idle for a few seconds. Balancing makes that more
    likely, because it spreads the calls over many connections. A call that cannot be retried
    therefore avoids connections that have been idle for ``FRESH_S``.
    The limit rises for an instance that is seen to keep its connections open for longer. A server
    counts from sending its response until the next request arrives, which adds one round trip.

Closing after a stream (``Reuse``)
    llama.cpp's server closes the connection just after each streamed response, without sending
    ``Connection: close``. After an event stream from an unknown server, the client therefore
    watches the connection briefly before it reuses it. If the server turns out to close its
    connections, the client stops reusing them after chunked responses.
"""

import time
from collections.abc import Callable, Iterator
from functools import lru_cache
from math import floor
from time import monotonic
from typing import Any, Final

from waypost._base.net.round_trip import round_trip_s
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.calls import any_loop

_MARGIN_S: Final = 0.25  # The time that is allowed for jitter, and for sending the request.

# How long after a response a connection is safe from the server's keep-alive timeout. gunicorn's 2
# seconds are the shortest common timeout.
FRESH_S: Final = 2 - _MARGIN_S

# How long a connection must stay open after a stream to show that reuse is safe. llama.cpp closes
# it within about a millisecond, and the rest allows for a busy machine. A server that passes is not
# watched again, so only its first streams are delayed. The time must be well below the 0.1 seconds
# after which the OpenAI SDK stops waiting for the end of a stream, or no watch would finish.
WATCH_S: Final = 0.05

# The interval at which a watched connection is checked. It is small compared to `WATCH_S`.
_POLL_S: Final = 0.005

# How long to close the connections of an instance before it is watched again. The verdict expires
# because an idle timeout or a restart also closes a connection.
_DISTRUST_S: Final = 60.0

_EVENT_STREAMS: Final = ("text/event-stream", "application/x-ndjson", "application/jsonl")


def is_event_stream(content_type: str) -> bool:
    return content_type.lower().startswith(_EVENT_STREAMS)


def is_too_old(
    endpoint: TrackedEndpoint,
    responded_s: float,
    is_open: Callable[[], bool],
    get_socket: Callable[[], Any],
) -> bool:
    """Return True if a connection has been idle for so long that the server may be closing it.

    If such a connection is still open, this function also raises ``endpoint.keep_alive_s``. That
    helps only later calls, because the server may close this connection at any moment.

    Args:
        endpoint: The instance, whose ``in_flight`` includes the current call.
        responded_s: The time at which the latest response on the connection began.
        is_open: Returns whether the connection is still open.
        get_socket: Returns the connection's socket, or None.
    """
    now_s = monotonic()
    idle_s = now_s - responded_s
    if idle_s > _MARGIN_S:  # Calls in quick succession are safe anyway, and save the system call.
        idle_s += round_trip_s(get_socket())

    safe_idle_s = max(FRESH_S, endpoint.keep_alive_s - _MARGIN_S)
    if idle_s <= safe_idle_s:
        return False

    # The server measures the idle time from the end of the connection's last response body. The
    # instance's ``ended_s`` covers only the calls that have ended, so it gives a safe estimate of
    # that time only if no other call is in flight. The round trip does not count here, because
    # the server's close travels as long as its response did.
    is_only_call = endpoint.in_flight == 1
    if is_only_call and is_open():
        _learn_keep_alive(endpoint, idle_s=now_s - max(responded_s, endpoint.ended_s))
    return True


def _learn_keep_alive(endpoint: TrackedEndpoint, idle_s: float) -> None:
    # Round down, because timeouts are whole seconds, and gunicorn applies them up to a second late.
    proven_s = floor(idle_s - _MARGIN_S)
    endpoint.keep_alive_s = max(endpoint.keep_alive_s, proven_s)


class Reuse:
    """Tracks whether the server at one address closes its connections after chunked responses.

    The server is in one of three states:

    - Unknown, at first: The connection of each event stream is watched for ``WATCH_S``.
    - Trusted, once a watched connection has stayed open: Connections are reused at once.
    - Distrusted, after ``note_closed``: No connection is reused after a chunked response. After
      ``_DISTRUST_S``, the state is unknown again.

    Threads may update this object without a lock.
    """

    def __init__(self) -> None:
        self._has_passed_watch = False
        self._distrusted_until_s = 0.0

    @property
    def is_distrusted(self) -> bool:
        return monotonic() < self._distrusted_until_s

    def note_closed(self) -> None:
        """Record that a connection was closed or a request was lost after a chunked response."""
        self._has_passed_watch = False
        self._distrusted_until_s = monotonic() + _DISTRUST_S

    def allows(self, content_type: str, is_closed: Callable[[], object]) -> bool:
        """Return True if a connection may be reused after a chunked response. This may block."""
        for pause_s in self._watch(content_type, is_closed):
            time.sleep(pause_s)
        return not self.is_distrusted

    async def allows_async(self, content_type: str, is_closed: Callable[[], object]) -> bool:
        for pause_s in self._watch(content_type, is_closed):
            await any_loop.sleep(pause_s)
        return not self.is_distrusted

    def _watch(self, content_type: str, is_closed: Callable[[], object]) -> Iterator[float]:
        """Yield the pauses that are needed to learn the server's behavior, if it is unknown."""
        if self._has_passed_watch or not is_event_stream(content_type):
            return

        # Count pauses instead of time, so that a stalled event loop still gets to read the socket.
        for _ in range(round(WATCH_S / _POLL_S)):
            if self.is_distrusted:
                return
            if is_closed():
                self.note_closed()
                return
            yield _POLL_S
        self._has_passed_watch = True


@lru_cache(1_024)  # An address that is evicted from the cache is merely watched again.
def reuse_of(host: str, port: int) -> Reuse:  # noqa: ARG001
    """Return the observations about an address, which all clients in the process share."""
    return Reuse()
