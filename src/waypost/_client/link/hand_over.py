"""Closes a client's old connection after the client has moved to another node.

The old connection keeps the client's session alive until the session is attached to the new
connection. If the client closed it earlier, the registry would see the provider disconnect.
"""

import asyncio
from typing import Final

from waypost._client.link.connection import NodeConnection

HAND_OVER_S: Final = 5.0
"""The longest time for which the old connection waits for the first responses on the new one.

The timeout is long enough for a leader election to finish.
"""
RETIRE_S: Final = 1.0
"""How much longer the old connection then stays open for its own outstanding responses.

Responses normally arrive within milliseconds, so one second is enough.
"""


class HandOvers:
    """The old connections of one client that are still open."""

    def __init__(self) -> None:
        self._old_connections: set[NodeConnection] = set()

    def start(self, old: NodeConnection, new: NodeConnection) -> None:
        """Close ``old`` once the node has responded to the client's first requests on ``new``."""
        loop = asyncio.get_running_loop()

        def close_old(_responses: object = None) -> None:
            deadline.cancel()
            if old.is_silent:
                old.abort("failed over from an unresponsive node")
            else:
                old.retire(RETIRE_S)

        self._old_connections.add(old)
        old.closed.add_done_callback(lambda _: self._old_connections.discard(old))
        deadline = loop.call_later(HAND_OVER_S, close_old)

        # The client sends its first requests on the new connection later in this event loop
        # iteration. Call wait_for_responses() in the next iteration, so that it also waits for
        # those requests.
        loop.call_soon(lambda: new.wait_for_responses().add_done_callback(close_old))

    def abort_all(self) -> None:
        """Close all old connections at once, because the client is closing."""
        for old in list(self._old_connections):
            old.abort("closed by this client")
