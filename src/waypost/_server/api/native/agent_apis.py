"""The HTTP and DNS APIs, as agents reach them through the native port."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, NoReturn

from waypost._protocol.wire import AgentQuery
from waypost._server.features.checks.agent_sessions import ForwardingAgent
from waypost.errors import Unavailable


def _not_served(*_: object) -> NoReturn:
    raise Unavailable(
        "This node is still starting, or the API that the agent needs is disabled. Start the "
        "nodes without '--without dns' and '--without consul'."
    )


class AgentApis:
    """The entry points that the HTTP and DNS listeners set when they start.

    The native port opens before those listeners, so requests are rejected until then.
    """

    def __init__(self) -> None:
        self.accept_tunnel: Callable[[ForwardingAgent, bool], asyncio.Protocol] = _not_served
        """Returns the protocol for an agent's HTTP connection, given whether it uses TLS."""
        self.answer_dns: Callable[[AgentQuery, str], Coroutine[Any, Any, bytes]] = _not_served
        """Returns the reply to the DNS query of an agent, given the agent's IP address."""
