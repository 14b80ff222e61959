"""Target servers for health checks, including servers that misbehave."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from tests.support.tcp import Handler


class Target:
    def __init__(self, handler: Handler) -> None:
        self.handler = handler
        self.port = 0
        self.request_count = 0
        self.requests: list[bytes] = []

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.request_count += 1
        try:
            await self.handler(reader, writer)
        except OSError, asyncio.IncompleteReadError, asyncio.CancelledError:
            pass
        finally:
            writer.close()


@asynccontextmanager
async def target(handler: Handler, bound: socket.socket | None = None) -> AsyncIterator[Target]:
    """Serve on a new port, or on a given socket that is bound and does not listen yet."""
    new_target = Target(handler)
    sock = bound or socket.create_server(("127.0.0.1", 0))
    server = await asyncio.start_server(new_target.serve, sock=sock)
    new_target.port = server.sockets[0].getsockname()[1]
    try:
        yield new_target
    finally:
        server.close()


def responds_with(response: bytes, *, keep_open: bool = False) -> Handler:
    """Return a handler that reads a request and sends this response."""

    async def handler(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(response)
        await writer.drain()
        if keep_open:
            await reader.read()

    return handler


def ok(body: bytes = b"fine", status: str = "200 OK") -> Handler:
    head = f"HTTP/1.1 {status}\r\nContent-Length: {len(body)}\r\n\r\n"
    return responds_with(head.encode() + body)


async def hangs(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Read until the client disconnects, without responding."""
    await reader.read()


def floods(head: bytes, chunk: bytes) -> Handler:
    """Return a handler that sends ``head`` and then repeats ``chunk`` forever."""

    async def handler(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(head)
        while True:
            writer.write(chunk)
            await writer.drain()

    return handler
