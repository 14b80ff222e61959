"""Target servers for health checks, including servers that misbehave."""

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

Conduct = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


class Target:
    def __init__(self, conduct: Conduct) -> None:
        self.conduct = conduct
        self.port = 0
        self.request_count = 0
        self.requests: list[bytes] = []

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.request_count += 1
        try:
            await self.conduct(reader, writer)
        except (OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
            pass
        finally:
            writer.close()


@asynccontextmanager
async def target(conduct: Conduct, bound: socket.socket | None = None) -> AsyncIterator[Target]:
    """Serve on a new port, or on a given socket that is bound and does not listen yet."""
    made = Target(conduct)
    sock = bound or socket.create_server(("127.0.0.1", 0))
    server = await asyncio.start_server(made.serve, sock=sock)
    made.port = server.sockets[0].getsockname()[1]
    try:
        yield made
    finally:
        server.close()


def responds_with(response: bytes, *, then_waits: bool = False) -> Conduct:
    """Read a request, and send this answer."""

    async def conduct(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(response)
        await writer.drain()
        if then_waits:
            await reader.read()

    return conduct


def ok(body: bytes = b"fine", status: str = "200 OK") -> Conduct:
    head = f"HTTP/1.1 {status}\r\nContent-Length: {len(body)}\r\n\r\n"
    return responds_with(head.encode() + body)


async def hangs(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Never answer."""
    await reader.read()


def floods(head: bytes, chunk: bytes) -> Conduct:
    """Send data without end."""

    async def conduct(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(head)
        while True:
            writer.write(chunk)
            await writer.drain()

    return conduct
