"""Delay the start of a node's client listeners until the node has caught up with its peers.

A node without any data waits indefinitely. A restarted node waits only for a limited time, and
then serves the state from its disk.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from waypost._server.registry.freshness import AGE_UNKNOWN_MS
from waypost._server.registry.node import Node

_server_log = logging.getLogger("waypost.server")

CHECK_EVERY_S: Final = 0.01
"""How often a starting node checks whether it has caught up with its peers.

A longer interval would slow down every startup.
"""
LEADER_WAIT_NS: Final = 1_000_000_000
"""How long a restarted node looks for a leader before it serves the state from its disk.

That state may be older than the one that a client got from another node, and most clients cannot
detect this. The wait is long enough to connect to the peers and hold one election.
"""
CATCH_UP_NS: Final = 5_000_000_000
"""How long a restarted node that has found a leader may catch up before it serves its state.

The limit lets a node that cannot catch up report its status.
"""
WARN_EVERY_NS: Final = 5_000_000_000
"""How often a starting node logs that it is still waiting for its peers.

A normal election finishes well within this interval, so a normal startup logs no warning.
"""


async def wait_for_peers(node: Node, clock: Callable[[], int]) -> None:
    """Wait until the node has caught up, or has data and cannot catch up soon."""
    started_ns = clock()
    warned_ns = started_ns
    while node.is_blank or _may_still_catch_up(node, clock, started_ns):
        if clock() - warned_ns > WARN_EVERY_NS:
            warned_ns = clock()
            _server_log.warning("Waiting for the other nodes: %s", node.unready_reason)
        await asyncio.sleep(CHECK_EVERY_S)


def _may_still_catch_up(node: Node, clock: Callable[[], int], started_ns: int) -> bool:
    """Return True if the node's data has an unknown age, and the wait is not over yet."""
    if node.age_ms != AGE_UNKNOWN_MS:
        return False
    limit_ns = CATCH_UP_NS if node.engine.status.leader else LEADER_WAIT_NS
    return clock() - started_ns < limit_ns
