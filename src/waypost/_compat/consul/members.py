"""Handlers for ``/v1/agent/leave`` and ``/v1/agent/force-leave``."""

from waypost._compat.consul.call import Call
from waypost._compat.consul.errors import ConsulError
from waypost._protocol.native.agent_wire import AgentReport
from waypost._server.api.http_server.responses import BufferedResponse
from waypost._server.features.agents.machines import require_removal
from waypost.errors import UnknownNode


async def leave(call: Call) -> BufferedResponse:
    """Confirm that the client may make its agent leave. The agent then leaves by itself."""
    agent = call.forwarding_agent
    require_removal(call.reads.name if agent is None else agent.name)
    if agent is None:
        raise ConsulError(
            404,
            "/v1/agent/leave is supported only by an agent. Send SIGTERM to stop a node, and use "
            "'waypost cluster remove' to remove it.",
        )
    return BufferedResponse.of()


async def force_leave(call: Call) -> BufferedResponse:
    """Remove a machine and its services at once, as Consul does with ``prune``."""
    call.require_rest("node name")
    try:
        await call.features.agents.machines.leave(AgentReport(call.rest, ""))
    except UnknownNode as error:
        raise ConsulError(404, error.message) from None
    return BufferedResponse.of()
