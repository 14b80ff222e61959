"""Handle the native requests of agents."""

import asyncio
from functools import partial
from typing import Protocol

from waypost._base.protocol.check_validation import validate_node_name
from waypost._base.protocol.native import agent_wire, wire
from waypost._base.protocol.native.agent_wire import AgentQuery, AgentReply
from waypost._server.api.native.requester import Requester, Work, within_limits
from waypost._server.features.agents.machine_checks import RUN_AGENT
from waypost._server.features.agents.sessions import ForwardingAgent
from waypost._server.registry.namespaces import DnsScope, scope_of_agent
from waypost.errors import Overloaded


class AgentApis(Protocol):
    """The other APIs, as agents reach them. An API that is not running raises ``Unavailable``."""

    def accept_tunnel(self, api: str, agent: ForwardingAgent, is_tls: bool) -> asyncio.Protocol:
        """Return the protocol for an agent's connection to the extension ``api``."""
        ...

    async def answer_dns(
        self, request: AgentQuery, sender: str, scope: DnsScope | None
    ) -> AgentReply:
        """Return the reply to the DNS query of the agent at the IP address ``sender``."""
        ...


def report(requester: Requester, frame_id: int, body: bytes) -> None:
    """Handle an agent's heartbeat, or its notice that it is stopping or leaving."""
    agents = requester.features.agents
    request = within_limits(agent_wire.decode_agent_report(body))

    work: Work
    if request.is_stopping:  # The agent's process stops, but its machine stays in the catalog.
        work = partial(agents.machines.note_stop, request)
    elif request.is_leaving:  # The machine is removed from the catalog.
        work = partial(agents.machines.leave, request)
    else:
        work = partial(agents.report, request)
    requester.respond_later(frame_id, wire.PIECE, work, is_urgent=True)


def store_results(requester: Requester, frame_id: int, body: bytes) -> None:
    """Store the results of the health checks that an agent has run."""
    checks = requester.features.agents.machine_checks
    batch = within_limits(agent_wire.decode_agent_results(body))
    requester.respond_later(frame_id, wire.PIECE, lambda: checks.store(batch), size=len(body))


def list_entries(requester: Requester, frame_id: int, body: bytes) -> None:
    """Respond with the catalog's entries for an agent's machine. The response may be large."""
    checks = requester.features.agents.machine_checks
    name = wire.decode_text(body)
    validate_node_name(name)
    listing = requester.respond_later(frame_id, wire.PIECE, lambda: checks.entries(name))
    requester.connection.wait_for(listing)


def identify_client(requester: Requester, frame_id: int, body: bytes) -> None:
    """Respond with the name of the identity behind the token or JWT of an agent's client."""
    request = within_limits(agent_wire.decode_agent_account(body))
    requester.require(wire.AGENT_ACCOUNT, RUN_AGENT, request.name)

    if request.jwt:
        issuers = requester.features.workload_logins.issuers
        _respond_to_anyone(requester, frame_id, partial(issuers.identity_of, request.jwt), body)
    else:
        account = requester.node.catalog.identities.by_token_hash.get(request.token_hash, "")
        requester.connection.send(wire.PIECE, frame_id, wire.encode(account))


def answer_dns(requester: Requester, frame_id: int, body: bytes, apis: AgentApis) -> None:
    query = within_limits(agent_wire.decode_agent_query(body))
    requester.require(wire.AGENT_DNS, RUN_AGENT, query.name)

    scope = scope_of_agent(requester.node.catalog.identities, query.namespace, requester.principal)
    answer = partial(apis.answer_dns, query, requester.address, scope)
    _respond_to_anyone(requester, frame_id, answer, body)


def _respond_to_anyone(requester: Requester, frame_id: int, work: Work, body: bytes) -> None:
    """Respond to a request that an agent sends on behalf of an unauthenticated client.

    Anyone who can reach the agent can cause such requests, so they must not use up the agent's
    limits. Their memory counts toward a temporary anonymous client at the agent's address. That
    client is tracked under the protocol "dns", even for the lookup of a JWT.
    """
    sender = requester.features.registry.connection_tracker.enter("dns", requester.address)
    try:
        task = requester.respond_later(frame_id, wire.PIECE, work, size=len(body), holder=sender)
    except Overloaded:
        sender.leave()
        raise
    task.add_done_callback(lambda _: sender.leave())
