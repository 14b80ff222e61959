"""A TCP server that leaves no connection open, and a relay that a test can cut or redirect."""

import asyncio
import socket
import struct
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing, suppress

from waypost._base.net.host_port import split_host_port

Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]

_ACCEPT_ITERATIONS = 5
"""An upper bound on the loop iterations between accepting a socket and starting its handler."""


@asynccontextmanager
async def tcp_server(handler: Handler, port: int = 0) -> AsyncIterator[int]:
    """Serve on 127.0.0.1 and yield the port. On exit, abort all connections and their handlers."""
    connections: dict[asyncio.Task[None] | None, asyncio.StreamWriter] = {}

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connections[asyncio.current_task()] = writer
        with closing(writer), suppress(OSError, EOFError, asyncio.CancelledError):
            await handler(reader, writer)

    server = await asyncio.start_server(serve, "127.0.0.1", port)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()
        for _ in range(_ACCEPT_ITERATIONS):
            await asyncio.sleep(0)
        for task, writer in connections.items():
            assert task is not None
            writer.transport.abort()
            task.cancel()
        await asyncio.gather(*filter(None, connections))
        await asyncio.sleep(0)  # An aborted transport closes its socket in the next iteration.


class Relay:
    """A fixed address that forwards connections to a target."""

    address: str

    def __init__(self, target: str) -> None:
        self._target = target
        self._writers: set[asyncio.StreamWriter] = set()
        self.is_flowing = asyncio.Event()
        """While this event is clear, the relay holds all data back, as if the target hung."""
        self.is_flowing.set()
        self.delay_s = 0.0
        """The time for which the relay holds each chunk back, as a long link would."""

    def switch(self, target: str) -> None:
        """Reset all connections, and forward new ones to another address."""
        self._target = target
        for writer in self._writers:
            writer.transport.abort()

    def cut(self) -> None:
        """Reset all connections, and close new ones until the next ``switch``."""
        self.switch("")

    async def forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if not self._target:
            return
        self._writers.add(writer)
        try:
            from_target, to_target = await asyncio.open_connection(*split_host_port(self._target))
            with closing(to_target):
                await asyncio.gather(self._copy(reader, to_target), self._copy(from_target, writer))
        finally:
            self._writers.remove(writer)

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            while (data := await reader.read(65_536)) and not writer.is_closing():
                await self.is_flowing.wait()
                if self.delay_s:
                    await asyncio.sleep(self.delay_s)
                if not writer.is_closing():
                    writer.write(data)


@asynccontextmanager
async def relay_to(target: str = "") -> AsyncIterator[Relay]:
    """Run a relay. Without a target, the relay starts out cut."""
    relay = Relay(target)
    async with tcp_server(relay.forward) as port:
        relay.address = f"127.0.0.1:{port}"
        yield relay


def reset_on_close(connection: socket.socket) -> None:
    """Make a socket send a TCP reset when it is closed."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
