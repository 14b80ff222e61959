"""An example HTTP provider that registers itself and drains before it shuts down.

Usage: python examples/provider.py [PORT]
"""

import asyncio
import contextlib
import os
import signal
import sys

import waypost


async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Respond to any HTTP request with this process's id."""
    with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
        await reader.readuntil(b"\r\n\r\n")
        body = f"hello from process {os.getpid()}\n".encode()
        head = f"HTTP/1.1 200 OK\r\nContent-Length: {len(body)}\r\nConnection: close\r\n\r\n"
        writer.write(head.encode() + body)
        await writer.drain()
    writer.close()


async def main(port: int) -> None:
    """Serve requests until SIGINT or SIGTERM.

    The server listens before it registers and drains before it closes, so that consumers never
    call a closed port.
    """
    stop = asyncio.Event()
    for signum in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(signum, stop.set)
    server = await asyncio.start_server(respond, "127.0.0.1", port)
    port = server.sockets[0].getsockname()[1]
    async with (
        server,
        waypost.connect() as registry,
        registry.register("hello", port=port, host="127.0.0.1") as registration,
    ):
        print(f"{registration.instance.id} is registered", flush=True)
        await stop.wait()
        drained = await registration.drain(deadline=10)
        print(f"drained: {drained.watchers} consumers, {drained.unseen} unconfirmed", flush=True)


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]) if len(sys.argv) > 1 else 0))
