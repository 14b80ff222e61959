"""Delay opening a node's listeners until the registry requires authentication.

If a new registry has a secret or a public address, it enables authentication before it serves
clients. An unauthenticated client therefore cannot make itself an admin. A new cluster is
secured if any initial member requires it, and the bootstrap responses tell all other nodes to wait.

If the registry already exists and does not require authentication, the node fails to start. One
node's options must not change the behavior of a cluster that is already running.
"""

import asyncio
import logging
from typing import Final

from waypost._protocol.native.commands import SetAccess
from waypost._server.registry.operations.services import NodeRegistry
from waypost.errors import Invalid, Unavailable

log = logging.getLogger("waypost.server")

_AGAIN_S: Final = 0.02
"""How often to check whether the registry is secured. A longer interval would delay startup."""
_OPEN: Final = (
    "This registry is open, so any client that can reach it may read and change everything. Run "
    "'waypost secure' first, or start this node with --insecure if you trust the whole network."
)


async def wait_until_secured(registry: NodeRegistry, *, may_be_open: bool) -> None:
    """Wait until the registry requires authentication.

    A node that created a secured registry, or joined it before it was secured, waits regardless of
    its options. If ``may_be_open`` is set, it also accepts a registry that an operator has opened
    since.

    Raises:
        Invalid: The registry already exists and does not require authentication.
    """
    node = registry.node

    def is_acceptable() -> bool:
        return node.catalog.mode != "open" or (may_be_open and node.catalog.trust.is_reopened)

    last_warning = ""
    while node.startup.waits_until_secured:
        identities = node.catalog.identities
        if is_acceptable():
            node.mark_secured()
            return
        try:
            has_access_settings = bool(identities.revision)
            if node.startup.bootstraps_secured and not has_access_settings:
                await registry.write([SetAccess(is_enforced=True, is_first=True)])
            else:
                await node.barrier()
                if not is_acceptable():
                    raise Invalid(_OPEN, field="access")
        except Unavailable as error:
            if error.message != last_warning:
                last_warning = error.message
                log.warning("Waiting for the registry to be secured: %s", last_warning)
        await asyncio.sleep(_AGAIN_S)
