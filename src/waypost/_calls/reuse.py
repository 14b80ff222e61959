"""The rules that keep a request off a connection that the server is closing.

Servers close idle connections, and balancing leaves connections idle that one address would keep
busy. If a service has several instances, a call that cannot be retried therefore does not use a
connection whose latest response began more than ``FRESH_S`` ago, unless the instance has kept a
connection open for longer.

llama.cpp's server closes the connection just after each stream, without ``Connection: close``. A
request that is sent in that moment is lost, and a POST cannot be retried, because the client cannot
know whether the server read it.

A connection that carried an event stream is therefore watched before it is reused, until the
instance has kept one open. If an instance closes a watched connection, or loses a request that
follows any chunked response, its connections are closed after such responses.
"""

import time
from collections.abc import Callable, Iterator
from functools import lru_cache
from math import floor
from time import monotonic
from typing import Final

from waypost._balance.endpoint import TrackedEndpoint
from waypost._calls import any_loop

_MARGIN_S: Final = 0.25
"""The time that is allowed for a round trip."""
FRESH_S: Final = 2 - _MARGIN_S
"""How long after a response a connection is safe from the server's keep-alive timeout.

gunicorn's 2 seconds are the shortest common timeout.
"""
WATCH_S: Final = 0.05
"""How long a connection must stay open after a stream to show that reuse is safe.

llama.cpp closes it within about a millisecond, and the rest allows for a busy machine. One call
waits this long for each well-behaved instance that streams events. The time must be well below the
0.1 seconds after which the OpenAI SDK stops waiting for the end of a stream, or else no watch
would finish.
"""
_POLL_S: Final = 0.005
"""The interval at which a watched connection is checked. It is small compared to ``WATCH_S``."""
_DISTRUST_S: Final = 60.0
"""How long to close the connections of an instance before it is watched again.

The verdict expires because an idle timeout or a restart also closes a connection.
"""
_EVENT_STREAMS: Final = ("text/event-stream", "application/x-ndjson", "application/jsonl")


def is_event_stream(content_type: str) -> bool:
    return content_type.lower().startswith(_EVENT_STREAMS)


def is_too_old(endpoint: TrackedEndpoint, responded_s: float, is_open: Callable[[], bool]) -> bool:
    """Return True if the server may be closing an idle connection. Learn from one that is open."""
    now_s = monotonic()
    if now_s - responded_s <= max(FRESH_S, endpoint.keep_alive_s - _MARGIN_S):
        return False

    # The server's timer starts at the end of the body. Another call may not have recorded that yet.
    if endpoint.in_flight == 1 and is_open():
        idle_s = now_s - max(responded_s, endpoint.ended_s)
        # Timeouts are whole seconds, and gunicorn applies them up to a second late.
        endpoint.keep_alive_s = max(endpoint.keep_alive_s, floor(idle_s - _MARGIN_S))
    return True


class Reuse:
    """The observed keep-alive behavior of one address. Threads may update it without a lock."""

    def __init__(self) -> None:
        self._is_trusted = False
        self._closes_until_s = 0.0

    @property
    def is_distrusted(self) -> bool:
        """Whether the server is known to close connections after chunked responses."""
        return monotonic() < self._closes_until_s

    def note_closed(self) -> None:
        """Record that the server closed a connection after a chunked response."""
        self._is_trusted = False
        self._closes_until_s = monotonic() + _DISTRUST_S

    def allows(self, content_type: str, is_closed: Callable[[], object]) -> bool:
        """Return True if a connection may be reused after a chunked response. This may block."""
        for pause_s in self._watch(content_type, is_closed):
            time.sleep(pause_s)
        return not self.is_distrusted

    async def allows_async(self, content_type: str, is_closed: Callable[[], object]) -> bool:
        """Decide like ``allows``, but without blocking the event loop."""
        for pause_s in self._watch(content_type, is_closed):
            await any_loop.sleep(pause_s)
        return not self.is_distrusted

    def _watch(self, content_type: str, is_closed: Callable[[], object]) -> Iterator[float]:
        """Yield the pauses that are needed to learn the server's behavior, if it is unknown."""
        if self._is_trusted or not is_event_stream(content_type):
            return

        # Count pauses instead of time, so that a stalled event loop still gets to read the socket.
        for _ in range(round(WATCH_S / _POLL_S)):
            if self.is_distrusted:
                return
            if is_closed():
                self.note_closed()
                return
            yield _POLL_S
        self._is_trusted = True


@lru_cache(1_024)  # Several working sets fit. An evicted address is only watched again.
def reuse_of(host: str, port: int) -> Reuse:  # noqa: ARG001
    """Return the observations about an address, which all clients in the process share."""
    return Reuse()
