"""Run an agent in the test's process."""

import contextlib
from collections.abc import AsyncIterator
from typing import Any

import dns.asyncquery
import dns.message
import dns.rcode
import httpx2

from tests.support import access
from tests.support.nodes import UNVERIFIED
from tests.support.waiting import wait_until
from waypost._base.net.host_port import split_host_port
from waypost._base.protocol.access.connection_string import parse_connection_string
from waypost._compat.agent.app import Agent, AgentConfig


class RunningAgent:
    """An agent and a client for it."""

    def __init__(self, agent: Agent) -> None:
        self.agent = agent
        self.client = httpx2.AsyncClient(
            base_url=f"http://{agent.addresses['http']}/v1/", timeout=30, verify=UNVERIFIED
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

    async def wait_for_sync(self, *, is_in_sync: bool = True) -> None:
        await wait_until(
            lambda: self.agent.session.is_in_sync == is_in_sync, f"is_in_sync is {is_in_sync}"
        )


@contextlib.asynccontextmanager
async def running(server: str, name: str = "m1", **options: Any) -> AsyncIterator[RunningAgent]:
    """Run an agent on free ports. ``server`` is its connection string."""
    if access.is_secured() and "@" not in server:
        server = f"{access.AGENT_TOKEN}@{server}"
    registry = parse_connection_string(server)
    agent = Agent(AgentConfig(registry=registry, name=name, http_port=0, dns_port=0, **options))
    try:
        await agent.start()
        running_agent = RunningAgent(agent)
        async with running_agent.client:
            yield running_agent
    finally:
        await agent.stop()
