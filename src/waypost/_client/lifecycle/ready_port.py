"""The HTTP port on which a platform reads the readiness of an instance.

Anyone may connect, so the port responds to every path with one of a few fixed sentences, and limits
the time, the size and the number of requests.
"""

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from waypost._base.os.forks import after_fork, close_in_children
from waypost._base.protocol.routing.readiness import REASONS
from waypost._client.lifecycle.sockets import open_ready_port

_REQUEST_S: Final = 5.0  # The time limit for receiving a request. A probe sends it at once.

# The maximum size of a request, which allows for a browser's cookies.
_HEAD_BYTES_MAX: Final = 16_384

# Above this number, the oldest connection is closed, so idle ones cannot keep a probe out.
_CONNECTIONS_MAX: Final = 64

WhyUnready = Callable[[], str]  # Returns why an instance is not ready, or "" if it is.


def text_response(status: str, text: str, headers: str = "", *, has_body: bool = True) -> bytes:
    """Encode the only response of a connection. Each line of ``headers`` ends with CRLF."""
    body = text.encode()
    head = (
        f"HTTP/1.1 {status}\r\n{headers}connection: close\r\ncontent-type: text/plain\r\n"
        f"content-length: {len(body)}\r\n\r\n"
    )
    return head.encode() + (body if has_body else b"")


class ReadyPort:
    """One port, which the instances of a process share. It is ready if all of them are."""

    def __init__(self, listener: socket.socket) -> None:
        self._port = listener.getsockname()[1]
        self._instances: list[WhyUnready] = []
        self._writers: list[asyncio.StreamWriter] = []
        self._server = asyncio.create_task(
            asyncio.start_server(self._respond, sock=listener, limit=_HEAD_BYTES_MAX)
        )
        close_in_children(listener)

    @staticmethod
    def open(
        port: int, why_unready: WhyUnready, listener: socket.socket | None = None
    ) -> ReadyPort:
        """Add an instance to a port, for which a socket may exist. Raises ``Invalid`` if in use."""
        if port not in _open:
            _open[port] = ReadyPort(listener or open_ready_port(port))
        _open[port]._instances.append(why_unready)
        return _open[port]

    async def close(self, why_unready: WhyUnready) -> None:
        """Remove an instance, and close the port after the last one."""
        server = await self._server
        self._instances.remove(why_unready)
        if not self._instances:
            del _open[self._port]
            server.close()
            for writer in self._writers:
                writer.close()

    async def _respond(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.append(writer)
        for oldest in self._writers[:-_CONNECTIONS_MAX]:
            oldest.close()

        try:
            with suppress(OSError, EOFError, asyncio.LimitOverrunError):
                async with asyncio.timeout(_REQUEST_S):
                    head = await reader.readuntil(b"\r\n\r\n")
                writer.write(self._response(head.partition(b" ")[0]))
        finally:
            self._writers.remove(writer)
            writer.close()

    def _response(self, method: bytes) -> bytes:
        # HAProxy's checks use OPTIONS by default.
        if method not in (b"GET", b"HEAD", b"OPTIONS"):
            status = "405 Method Not Allowed"
            text = "This port only reports readiness. Use GET."
        elif text := self._why_unready():
            status = "503 Service Unavailable"
        else:
            status = "200 OK"
            text = REASONS["ready"]

        headers = "allow: GET, HEAD, OPTIONS\r\ncache-control: no-store\r\n"
        return text_response(status, f"{text}\n", headers, has_body=method != b"HEAD")

    def _why_unready(self) -> str:
        """Return the different reasons of the instances, or "" if all of them are ready."""
        reasons = {why_unready() for why_unready in self._instances}
        return " ".join(sorted(reasons - {""}))


_open: Final[dict[int, ReadyPort]] = {}
after_fork(_open.clear)
