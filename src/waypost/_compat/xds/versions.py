"""The version of a node's xDS responses, and waiting until the node has caught up with a client.

A client that reconnects may have received newer resources from another node. The node waits before
it responds, so that it does not replace those resources with older ones.
"""

from typing import Final

from waypost._protocol.native.wire import Resolve
from waypost._server.registry.node import Node
from waypost._server.registry.views.interface import ReadView

_REVISION_DIGITS_MAX: Final = 18
"""The maximum length of the revision in a client's version. Any such number fits in 63 bits."""


class Versions:
    """Relates the versions in xDS messages to the revision of one node's catalog."""

    def __init__(self, node: Node, reads: ReadView) -> None:
        self._node = node
        self._reads = reads

    @property
    def current(self) -> str:
        """The version for new responses, which consists of the cluster id and the revision."""
        return f"{self._node.cluster}.{self._node.revision}"

    async def wait_for(self, version: str) -> None:
        cluster, _, revision = version.rpartition(".")
        is_revision = revision.isdecimal() and len(revision) <= _REVISION_DIGITS_MAX
        # A single node cannot lag behind a leader. If its revision is lower than the client's
        # revision, the node has lost its data and would never catch up.
        is_multi_node = bool(self._node.native_addresses)
        if cluster == self._node.cluster and is_revision and is_multi_node:
            await self._reads.make_fresh(Resolve("", min_revision=int(revision)))

    async def wait_for_latest(self) -> None:
        """Wait until this node has applied every committed write, using a read barrier."""
        await self._reads.make_fresh(Resolve("", consistency="linearizable"))
