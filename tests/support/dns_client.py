"""Helpers that run the DNS API of a real node and query it over sockets."""

import asyncio
import socket
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from dnslib import DNSRecord

from tests.support.nodes import running_server
from waypost._base.net.host_port import split_host_port
from waypost._server.app import Server
from waypost.model import Instance


class DnsClient:
    """A UDP client of a running node's DNS API."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self.registry = server.registry
        self.features = server.features
        self.native_address = server.native_address
        self.family = socket.AF_INET
        self.address = split_host_port(server.addresses["dns"])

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
            return await loop.sock_recv(client, 65_535)


@asynccontextmanager
async def running_dns(**options: Any) -> AsyncIterator[DnsClient]:
    async with running_server(http_port=None, **{"dns_port": 0, **options}) as server:
        yield DnsClient(server)


def frame(query: bytes) -> bytes:
    return struct.pack("!H", len(query)) + query


async def read_reply(reader: asyncio.StreamReader) -> DNSRecord:
    (length,) = struct.unpack("!H", await reader.readexactly(2))
    return DNSRecord.parse(await reader.readexactly(length))
