"""Keeps httpx requests off connections that a server closes after a chunked response.

Some servers close the connection just after each streamed response, without announcing it. The next
request on that connection would be lost. ``_calls.reuse.Reuse`` remembers whether a server does so,
and then calls the server *distrusted*. This module gives it two kinds of evidence: a connection
that is closed at the end of a body, and a request that is lost just after a body.
"""

from collections.abc import AsyncIterator, Iterator
from functools import partial
from math import inf
from time import monotonic
from typing import Any, Final

from waypost._calls.reuse import Reuse
from waypost.integrations.httpx._library import as_stream_of

_BLAME_REUSE_S: Final = 1.0
"""How soon after a chunked response a lost request is blamed on the reuse of its connection.

httpx does not report which connection failed, so the time is the only evidence. After this time,
httpx would have noticed that the connection was closed, and would not have reused it.
"""


class ChunkedResponses:
    """Tracks the chunked responses from one instance.

    Attributes:
        reuse: What is known about whether the server closes its connections after them.
        last_ended_s: The time at which the latest chunked response ended.
    """

    def __init__(self, module: Any, reuse: Reuse) -> None:
        self._body_class = as_stream_of(module, _ChunkedBody)
        self.reuse = reuse
        self.last_ended_s = -inf

    def watch(self, response: Any) -> None:
        """Check the connection of a chunked response when its body ends."""
        # HTTP/2 does not have this header, and a mocked response has no connection.
        if "transfer-encoding" in response.headers and "network_stream" in response.extensions:
            response.stream = self._body_class(self, response)

    def note_lost_request(self, began_s: float) -> None:
        """Distrust the server if the lost request began just after a chunked response."""
        if began_s - self.last_ended_s < _BLAME_REUSE_S:
            self.reuse.note_closed()


class _ChunkedBody:
    """A chunked response body that decides at its end whether its connection may be reused.

    If not, it closes the connection before the pool can give it to another request.
    """

    def __init__(self, tracker: ChunkedResponses, response: Any) -> None:
        self._tracker = tracker
        self._stream = response.stream
        self._content_type = response.headers.get("content-type", "")
        self._socket = response.extensions["network_stream"]
        # After the body, the socket is readable only if the server has closed it.
        self._is_closed = partial(self._socket.get_extra_info, "is_readable")
        self.close = getattr(self._stream, "close", None)
        self.aclose = getattr(self._stream, "aclose", None)

    def __iter__(self) -> Iterator[bytes]:
        yield from self._stream
        if not self._tracker.reuse.allows(self._content_type, self._is_closed):
            self._socket.close()
        self._tracker.last_ended_s = monotonic()

    async def __aiter__(self) -> AsyncIterator[bytes]:
        async for chunk in self._stream:
            yield chunk
        if not await self._tracker.reuse.allows_async(self._content_type, self._is_closed):
            await self._socket.aclose()
        self._tracker.last_ended_s = monotonic()
