"""Hold the input of one HTTP connection that has been received but cannot be parsed yet."""

import asyncio
from collections import deque
from typing import Final

from waypost._server.api.http_server.request import Request
from waypost._server.api.http_server.tokens import sent_token, unparsed_token
from waypost._server.runtime.scheduler import Priority

CHUNK_BYTES: Final = 4_096
"""The maximum number of bytes to parse in one step.

One read can return 256 KB, which may be thousands of pipelined requests or body chunks.
"""


class InputQueue:
    """The unparsed input of a connection, and the switch that stops the socket from adding to it.

    Input waits here if it is too large to parse in one step, if the scheduler has no time for it,
    or if earlier input is still waiting.
    """

    __slots__ = ("_requests", "_transport", "chunks", "is_discarding", "is_reading_paused")

    def __init__(self, requests: deque[Request]) -> None:
        """``requests`` are the connection's parsed requests, which precede the queued input."""
        self._requests = requests
        self._transport: asyncio.Transport | None = None
        self.chunks: deque[bytes] = deque()
        """The unparsed input, in pieces of at most ``CHUNK_BYTES``."""
        self.is_reading_paused = False
        self.is_discarding = False
        """True once the connection is closing. Input is then dropped instead of parsed."""

    def attach(self, transport: asyncio.Transport) -> None:
        """Start controlling the transport of a new connection."""
        self._transport = transport

    def add(self, data: bytes) -> None:
        """Queue input. If earlier input is still waiting, stop reading more."""
        if self.chunks:
            self.pause_reading()
        for at in range(0, len(data), CHUNK_BYTES):
            self.chunks.append(data[at : at + CHUNK_BYTES])

    def pause_reading(self) -> None:
        """Stop reading from the socket."""
        if self._transport is not None:
            self.is_reading_paused = True
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        """Read from the socket again. Call this only while ``is_reading_paused`` is true."""
        if self._transport is not None and not self._transport.is_closing():
            self.is_reading_paused = False
            self._transport.resume_reading()

    def next_token(self) -> str:
        """Return the token of the next request, parsed or not, or "" if none is found."""
        if self._requests:
            return sent_token(self._requests[0].headers)
        if self.chunks:
            return unparsed_token(self.chunks[0])
        return ""

    def next_priority(self) -> Priority:
        """Return the priority of the next request. Writes and probes must not wait for reads."""
        if self._requests:
            first = self._requests[0]
            is_read = first.method == "GET" and first.path not in ("/healthz", "/readyz")
        else:
            start = self.chunks[0] if self.chunks else b""
            is_probe = start.startswith((b"GET /healthz", b"GET /readyz"))
            is_read = start.startswith(b"GET") and not is_probe
        return Priority.INPUT if is_read else Priority.URGENT
