"""Delay opening a node's listeners until the registry requires authentication.

If a new registry has a secret or a public address, it enables authentication before it serves
clients. An unauthenticated client therefore cannot make itself an admin. A new cluster is
secured if any initial member requires it, and the bootstrap responses tell all other nodes to wait.

If such a node finds an existing registry that does not require authentication, it fails to start.
One node's options must not change the behavior of a cluster that is already running.
"""

import asyncio
import logging
from typing import Final

from waypost._base.protocol.native.commands import SetAccess
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost.errors import Invalid, Unavailable

log = logging.getLogger("waypost.server")

# How often to check whether the registry is secured. A longer interval would delay startup.
_AGAIN_S: Final = 0.02


async def wait_until_secured(registry: NodeRegistry, *, may_be_open: bool) -> None:
    """Wait until the registry requires authentication, if this node has to wait for that.

    A node has to wait (``startup.waits_until_secured``) in two cases:

    - Its own options require a secured registry.
    - It has created a registry that is secured from the start, or has joined that registry before
      authentication was enabled (``startup.bootstraps_secured``).

    Args:
        registry: The registry of the starting node.
        may_be_open: True if the node's own options do not require a secured registry. The node
            then also accepts a registry that was secured, and that an operator has opened again.

    Raises:
        Invalid: The node has to wait, but the registry already exists and is open.
    """
    node = registry.node

    def is_acceptable() -> bool:
        return node.catalog.mode != "open" or (may_be_open and node.catalog.trust.is_reopened)

    last_warning = ""
    while node.startup.waits_until_secured:
        if is_acceptable():
            node.mark_secured()
            return

        # If either branch below succeeds, the next round of the loop notices that and returns.
        was_access_ever_changed = bool(node.catalog.identities.revision)
        try:
            if node.startup.bootstraps_secured and not was_access_ever_changed:
                # Several nodes may send this command. With ``is_first``, the catalog ignores it if
                # access has been changed in the meantime.
                await node.write_own([SetAccess(is_enforced=True, is_first=True)])
            else:
                # This node's catalog may be stale, so catch up before refusing to start.
                await node.barrier()
                if not is_acceptable():
                    raise Invalid(
                        "This registry is open, so any client that can reach it may read and "
                        "change everything. Run 'waypost secure' first, or start this node with "
                        "--insecure if you trust the whole network.",
                        field="access",
                    )
        except Unavailable as error:
            if error.message != last_warning:
                last_warning = error.message
                log.warning("Waiting for the registry to be secured: %s", last_warning)
        await asyncio.sleep(_AGAIN_S)
