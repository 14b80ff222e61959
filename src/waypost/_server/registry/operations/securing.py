"""Keeps a node's doors shut until its registry asks everybody for a token.

The first entry in the log of a new registry that other machines can reach secures it, so there is
no moment at which a stranger could make himself an admin.  A registry that is open already stays
so: one node's options do not change what the others do, and that node does not start.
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


async def wait_until_secured(node: Node, write: Write) -> None:
    """Return once the registry is secured; raises ``Invalid`` if it is an open one."""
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
                log.warning("waiting until the registry is secured: %s", complaint)
        await asyncio.sleep(_AGAIN_S)


def _require_secured(node: Node) -> None:
    if node.catalog.mode == "open":
        raise Invalid(
            "access: everybody who reaches this registry may read and change everything: start "
            "this node with --insecure if you trust the whole network, or secure the registry "
            "first, with 'waypost secure'",
            field="access",
        )
