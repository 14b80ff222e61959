"""The other APIs, as agents reach them through the native port."""

import asyncio
from typing import Protocol

from waypost._protocol.native.agent_wire import AgentQuery, AgentReply
from waypost._server.features.agents.sessions import ForwardingAgent
from waypost._server.registry.namespaces import DnsScope


class AgentApis(Protocol):
    """The entry points of other APIs. They raise ``Unavailable`` unless that API is running."""

    def accept_tunnel(self, api: str, agent: ForwardingAgent, is_tls: bool) -> asyncio.Protocol:
        """Return the protocol for an agent's connection to the extension ``api``."""
        ...

    async def answer_dns(
        self, request: AgentQuery, sender: str, scope: DnsScope | None
    ) -> AgentReply:
        """Return the reply to the DNS query of the agent at the IP address ``sender``."""
        ...
