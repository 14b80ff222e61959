"""Delay a node's listeners until the registry requires authentication.

If other machines can reach a new registry, its first log entry secures it, so an unauthenticated
client never has a chance to make itself an admin. An existing open registry stays open, because one
node's options must not change the behavior of the others. That node fails to start instead.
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
    """Wait until the registry is secured, or raise ``Invalid`` if it already exists and is open."""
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
