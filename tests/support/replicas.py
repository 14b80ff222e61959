"""HTTP servers with configurable faults, running on the test's event loop."""

import asyncio
import datetime
import re
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.serialization import Encoding

import waypost
from tests.support.waiting import wait_until
from waypost._base.protocol.access import certificates

CLOSE_DELAY_S = 0.02
"""The delay before a fault closes the connection, so that the client first reads the headers."""


class Replicas:
    """Servers that share one list of faults. Each request consumes the next fault.

    Without a fault, the response body is the request's head in lowercase. A fault is a status
    code, a redirect target, or one of the keywords in ``_respond``.
    """

    def __init__(self, faults: tuple[str, ...]) -> None:
        self.faults = list(faults)
        self.ports: list[int] = []
        self.requests: list[int] = []
        self.bodies: list[bytes] = []
        self.connections: dict[asyncio.Task[Any], int] = {}
        self.resume = asyncio.Event()
        """Set this event to complete the responses of the fault "streams"."""
        self.rejects_connections = False
        self.accepted = 0

    def balancer(self, **options: Any) -> waypost.Balancer:
        addresses = ",".join(f"127.0.0.1:{port}" for port in self.ports)
        return waypost.Balancer(f"static:orders={addresses},billing={addresses}", **options)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections[asyncio.current_task()] = port = writer.get_extra_info("sockname")[1]
        self.accepted += 1
        with suppress(EOFError, OSError, asyncio.CancelledError):
            while not self.rejects_connections:
                head = (await reader.readuntil(b"\r\n\r\n")).lower()
                length = re.search(rb"content-length: (\d+)", head)
                is_chunked = b"chunked" in head
                self.bodies.append(
                    await (
                        reader.readuntil(b"0\r\n\r\n")
                        if is_chunked
                        else reader.readexactly(int(length[1]) if length else 0)
                    )
                )
                self.requests.append(port)
                await self._respond(self.faults.pop(0) if self.faults else "", head, writer)
        writer.transport.abort()
        del self.connections[asyncio.current_task()]

    async def _respond(self, fault: str, body: bytes, writer: asyncio.StreamWriter) -> None:
        if fault == "closes":
            raise EOFError
        if fault.startswith(("events", "chunks")):
            kind = b"text/event-stream" if fault.startswith("events") else b"text/plain"
            line = b"503 Unavailable" if fault.endswith("503") else b"200 OK"
            writer.write(b"HTTP/1.1 %s\r\nContent-Type: %s\r\n" % (line, kind))
            writer.write(b"Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n")
            if fault.endswith("then closes"):
                await asyncio.sleep(CLOSE_DELAY_S)
                raise EOFError
            return
        if fault == "streams":
            writer.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n")
            await self.resume.wait()
            writer.write(b"1\r\nb\r\n0\r\n\r\n")
            return
        if fault == "hangs":
            await asyncio.Future()
        await asyncio.sleep(0)
        status = f"{fault} Fault" if fault[:3].isdigit() else "200 OK"
        if "/" in fault:
            status = f"302 Found\r\nLocation: {fault}\r\nSet-Cookie: seen=1; Path=/"
        writer.write(f"HTTP/1.1 {status}\r\nContent-Length: {len(body)}\r\n\r\n".encode())
        if fault == "breaks off":
            await asyncio.sleep(CLOSE_DELAY_S)
            raise EOFError
        writer.write(body)


@asynccontextmanager
async def replicas(
    *faults: str, count: int = 3, dead: int = 0, tls: ssl.SSLContext | None = None
) -> AsyncIterator[Replicas]:
    """Run ``count`` servers, and reserve ``dead`` more ports that refuse connections."""
    group = Replicas(faults)
    sockets = [socket.socket() for _ in range(count + dead)]
    for each in sockets:
        each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        each.bind(("127.0.0.1", 0))
        group.ports.append(each.getsockname()[1])
    servers = [
        await asyncio.start_server(group.serve, sock=each, ssl=tls) for each in sockets[:count]
    ]
    try:
        yield group
    finally:
        # asyncio leaks a connection that it has just accepted if the server closes before the
        # handler starts, which takes a few iterations of the loop.
        for each in sockets[:count]:
            if each.fileno() >= 0:
                asyncio.get_running_loop().remove_reader(each)
        for _ in range(5):
            await asyncio.sleep(0)
        for each in (*servers, *sockets):
            each.close()
        for task in group.connections:
            task.cancel()
        await wait_until(lambda: not group.connections, "the replicas have no connections")


def certified(name: str, folder: Path) -> tuple[Path, Path]:
    """Write a CA certificate, and a file with a server's key and certificate. Return both paths."""
    authority, key = certificates.generate_key(), certificates.generate_key()
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(1)
    signed = certificates.server_certificate([name], key, authority, now - day, now + day)
    ca, server = folder / "ca.pem", folder / "server.pem"
    ca.write_bytes(certificates.registry_certificate(authority).public_bytes(Encoding.PEM))
    server.write_bytes(certificates.key_pem(key) + signed.public_bytes(Encoding.PEM))
    return ca, server
