"""Delay opening a node's listeners until the registry requires authentication.

If a new registry is reachable from other machines, the first log entry enables authentication. An
unauthenticated client therefore never has a chance to make itself an admin.

If the registry already exists and does not require authentication, the node fails to start. One
node's options must not change the behavior of the other nodes.
"""

import asyncio
import logging
from typing import Final

from waypost._protocol.commands import SetAccess
from waypost._server.registry.node import Node
from waypost._server.registry.operations.checks import Write
from waypost.errors import Invalid, Unavailable

log = logging.getLogger("waypost.server")

_AGAIN_S: Final = 0.02
"""How often to check whether the registry is secured. A longer interval would delay startup."""


async def wait_until_secured(node: Node, write: Write) -> None:
    """Wait until the registry requires authentication.

    Raises:
        Invalid: The registry already exists and does not require authentication.
    """
    complaint = ""
    while node.startup.waits_until_secured:
        identities = node.catalog.identities
        if node.catalog.mode != "open":
            node.mark_secured()
            return
        try:
            if node.startup.bootstraps_secured and not identities.revision:
                await write([SetAccess(True, is_first=True)])
            else:
                await node.barrier()
                _require_secured(node)
        except Unavailable as error:
            if error.message != complaint:
                complaint = error.message
                log.warning("Waiting for the registry to be secured: %s", complaint)
        await asyncio.sleep(_AGAIN_S)


def _require_secured(node: Node) -> None:
    if node.catalog.mode == "open":
        raise Invalid(
            "This registry is open, so any client that can reach it may read and change "
            "everything. Run 'waypost secure' first, or start this node with --insecure if you "
            "trust the whole network.",
            field="access",
        )
