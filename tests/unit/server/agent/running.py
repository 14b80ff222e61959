"""Helpers that run an agent in the test's process, and a network that the test can cut."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import dns.asyncquery
import dns.message
import dns.rcode
import httpx2

from waypost._protocol.connection_string import parse_connection_string
from waypost._protocol.host_port import split_host_port
from waypost._server.agent.app import Agent, AgentConfig


class RunningAgent:
    """An agent and a client for it."""

    def __init__(self, agent: Agent) -> None:
        self.agent = agent
        self.client = httpx2.AsyncClient(
            base_url=f"http://{agent.addresses['http']}/v1/", timeout=30, verify=False
        )

    async def get(self, path: str, status: int = 200, token: str = "") -> httpx2.Response:
        response = await self.client.get(path, headers={"x-consul-token": token})
        assert response.status_code == status, response.text
        return response

    async def put(
        self, path: str, body: object = None, status: int = 200, token: str = ""
    ) -> httpx2.Response:
        response = await self.client.put(path, json=body, headers={"x-consul-token": token})
        assert response.status_code == status, response.text
        return response

    async def register(self, name: str, status: int = 200, token: str = "", **fields: Any) -> str:
        body = {"Name": name, "Port": 80, **fields}
        return (await self.put("agent/service/register", body, status, token)).text

    async def lookup(self, name: str, *, over_tcp: bool = False) -> list[str] | str:
        """Return the addresses of a DNS name, or the name of the error code."""
        host, port = split_host_port(self.agent.addresses["dns"])
        send = dns.asyncquery.tcp if over_tcp else dns.asyncquery.udp
        reply = await send(dns.message.make_query(name, "A"), host, port=port, timeout=10)
        if reply.rcode():
            return dns.rcode.to_text(reply.rcode())
        return sorted(str(record) for records in reply.answer for record in records)

    async def until_in_sync(self, *, is_in_sync: bool = True) -> None:
        await until(lambda: self.agent.session.is_in_sync == is_in_sync)


@contextlib.asynccontextmanager
async def running(server: str, name: str = "m1", **options: Any) -> AsyncIterator[RunningAgent]:
    """Run an agent on free ports. ``server`` is its connection string."""
    registry = parse_connection_string(server)
    agent = Agent(AgentConfig(registry=registry, name=name, http_port=0, dns_port=0, **options))
    try:
        await agent.start()
        there = RunningAgent(agent)
        async with there.client:
            yield there
    finally:
        await agent.stop()


class Wire:
    """A TCP relay to a node."""

    address: str

    def __init__(self, target: str) -> None:
        self.target = target
        """The node's address, or "" while the wire is cut."""
        self._writers: set[asyncio.StreamWriter] = set()

    def switch(self, target: str) -> None:
        """Reset all connections, and send new ones to another address, or nowhere for ""."""
        self.target = target
        for writer in self._writers:
            writer.transport.abort()

    async def relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if not self.target:
            writer.close()
            return
        self._writers.add(writer)
        with contextlib.closing(writer), contextlib.suppress(OSError):
            from_node, to_node = await asyncio.open_connection(*split_host_port(self.target))
            await asyncio.gather(_copy(reader, to_node), _copy(from_node, writer))
        self._writers.remove(writer)


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while (data := await reader.read(65_536)) and not writer.is_closing():
            writer.write(data)


@contextlib.asynccontextmanager
async def wire_to(target: str) -> AsyncIterator[Wire]:
    wire = Wire(target)
    async with await asyncio.start_server(wire.relay, "127.0.0.1", 0) as listener:
        wire.address = f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        try:
            yield wire
        finally:
            wire.switch("")


async def until(condition: Callable[[], object | Awaitable[object]]) -> None:
    """Wait until a function or a coroutine function returns a true value."""
    async with asyncio.timeout(30):
        while True:
            result = condition()
            if await result if isinstance(result, Awaitable) else result:
                return
            await asyncio.sleep(0.02)
