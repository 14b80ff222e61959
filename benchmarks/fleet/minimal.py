"""A TLS server that does nothing but send each change to all connections, and its clients.

``minimal.py serve PORT CERTIFICATE KEY`` and ``minimal.py connect PORT COUNT``. The server's cost
per change is the limit for one Python event loop.
"""

import asyncio
import ssl
import sys
from typing import cast

import uvloop

CHANGE = bytes(200)
"""A message of about the size of a changed instance."""


async def serve(port: int, certificate: str, key: str) -> None:
    watchers: list[asyncio.Transport] = []

    class Watcher(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            watchers.append(cast("asyncio.Transport", transport))

        def data_received(self, data: bytes) -> None:
            for watcher in watchers:
                watcher.write(CHANGE)

    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(certificate, key)
    context.num_tickets = 0
    await asyncio.get_running_loop().create_server(Watcher, "127.0.0.1", port, ssl=context)
    print("ready", flush=True)
    await asyncio.Event().wait()


async def connect(port: int, count: int) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    streams: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []
    print("ready", flush=True)
    while command := (await asyncio.to_thread(sys.stdin.readline)).strip():
        if command == "connect":
            while len(streams) < count:
                streams.append(await asyncio.open_connection("127.0.0.1", port, ssl=context))
        else:
            streams[0][1].write(b"change")
            for reader, _ in streams:
                await reader.readexactly(len(CHANGE))
        print("done", flush=True)


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        uvloop.run(serve(int(sys.argv[2]), sys.argv[3], sys.argv[4]))
    else:
        asyncio.run(connect(int(sys.argv[2]), int(sys.argv[3])))
