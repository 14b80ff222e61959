"""List the machines that run ``waypost agent``, for the operator's view of the cluster."""

import msgspec

from waypost._base.protocol.health_checks import agent_session, is_live_agent
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import cooperatively, list_cooperatively, sorted_cooperatively


class AgentHealth(msgspec.Struct, frozen=True, gc=False):
    """The state of one machine's agent."""

    name: str
    address: str
    is_alive: bool
    for_ms: int
    """How long the agent has been in this state."""


async def agents_of(node: Node) -> list[AgentHealth]:
    """Return all agents, the dead ones first."""
    now_ms = node.writes.cluster_ms(node.clock())
    agents = list[AgentHealth]()
    async for states in cooperatively(list(node.catalog.checks.nodes.values())):
        if session := agent_session(states):
            address = session.check.registered_from
            for_ms = max(0, now_ms - session.since_ms)
            agents.append(AgentHealth(session.node, address, is_live_agent(session), for_ms))

    ranked = await sorted_cooperatively(agents, lambda agent: (agent.is_alive, agent.name))
    return await list_cooperatively(ranked)
