"""Helpers that run the DNS API of a real node and query it over sockets."""

import asyncio
import socket
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from dnslib import DNSRecord

from waypost._server.app import Server
from waypost._server.config import ServerConfig
from waypost.model import Instance


class World:
    """A registry and its DNS server."""

    def __init__(self, server: Server) -> None:
        self.registry = server.registry
        self.features = server.features
        self.native_address = server.native_address
        self.family = socket.AF_INET
        host, port = server.addresses["dns"].rsplit(":", 1)
        self.address = (host.strip("[]"), int(port))

    async def register(self, service: str, instance_id: str, host: str, **fields: Any) -> None:
        await self.registry.register(Instance(service, instance_id, host, 80, **fields), ttl_ms=0)

    async def query(self, name: str, kind: str = "A") -> DNSRecord:
        query = DNSRecord.question(name, kind)
        reply = DNSRecord.parse(await self.send(bytes(query.pack())))
        assert reply.header.id == query.header.id
        return reply

    async def send(self, data: bytes) -> bytes:
        loop = asyncio.get_running_loop()
        with socket.socket(self.family, socket.SOCK_DGRAM) as client:
            client.setblocking(False)
            client.connect(self.address)
            client.send(data)
            async with asyncio.timeout(10):
                return await loop.sock_recv(client, 65_535)


@asynccontextmanager
async def serving(**options: Any) -> AsyncIterator[World]:
    server = Server(ServerConfig(native_port=0, http_port=None, **{"dns_port": 0, **options}))
    await server.start()
    try:
        yield World(server)
    finally:
        await server.stop()


def frame(query: bytes) -> bytes:
    return struct.pack("!H", len(query)) + query


async def read_reply(reader: asyncio.StreamReader) -> DNSRecord:
    (length,) = struct.unpack("!H", await reader.readexactly(2))
    return DNSRecord.parse(await reader.readexactly(length))
