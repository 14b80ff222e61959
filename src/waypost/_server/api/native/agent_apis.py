"""The HTTP, DNS and xDS APIs, as agents reach them through the native port."""

import asyncio
from typing import Protocol

from waypost._protocol.native.agent_wire import AgentQuery, AgentReply
from waypost._server.features.checks.agent_sessions import ForwardingAgent
from waypost._server.registry.namespaces import DnsScope


class AgentApis(Protocol):
    """The entry points of other APIs. They raise ``Unavailable`` unless that API is running."""

    def accept_tunnel(self, agent: ForwardingAgent, is_tls: bool) -> asyncio.Protocol:
        """Return the protocol for an agent's HTTP connection."""
        ...

    def accept_xds_tunnel(self, agent: ForwardingAgent) -> asyncio.Protocol:
        """Return the protocol for an agent's connection that carries one gRPC stream."""
        ...

    async def answer_dns(
        self, request: AgentQuery, sender: str, scope: DnsScope | None
    ) -> AgentReply:
        """Return the reply to the DNS query of the agent at the IP address ``sender``."""
        ...
