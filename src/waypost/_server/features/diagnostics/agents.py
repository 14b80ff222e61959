"""List the machines that run ``waypost agent``."""

import msgspec

from waypost._protocol.health_checks import agent_session, is_live_agent
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import cooperatively, sorted_cooperatively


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
    agents = [
        AgentHealth(
            session.node,
            session.check.registered_from,
            is_live_agent(session),
            max(0, now_ms - session.since_ms),
        )
        async for states in cooperatively(list(node.catalog.checks.nodes.values()))
        if (session := agent_session(states))
    ]
    ranked = await sorted_cooperatively(agents, lambda agent: (agent.is_alive, agent.name))
    return [agent async for agent in cooperatively(ranked)]
