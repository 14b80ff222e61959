"""The operations on the registry as a whole: backups, and changes to the cluster.

Each operation checks the permissions of ``PRINCIPAL``, the identity of the current request.
"""

from collections.abc import Callable, Coroutine, Iterator

from waypost._consensus.core.contract import KIND_BATCH, NO_BALLOT, SnapshotMeta
from waypost._consensus.storage.snapshots import backup
from waypost._protocol.native import wire
from waypost._protocol.native.admin_wire import ClusterRequest, ClusterState
from waypost._protocol.native.commands import Command
from waypost._protocol.native.provider_wire import Outcomes
from waypost._protocol.native.wire import Consistency
from waypost._server.registry.auth.principals import PRINCIPAL, effective_identity, require_request
from waypost._server.registry.cluster_version import ClusterVersion
from waypost._server.registry.node import Node
from waypost.errors import Denied
from waypost.model import Revision


class AdminOperations:
    """The administrative operations of one node."""

    def __init__(
        self,
        node: Node,
        cluster_version: ClusterVersion,
        write: Callable[[list[Command]], Coroutine[None, None, Outcomes]],
    ) -> None:
        self._node = node
        self._cluster_version = cluster_version
        self._write = write

    async def backup(self, consistency: Consistency) -> tuple[Revision, Iterator[bytes]]:
        """Take a snapshot, and return its revision and the chunks of the snapshot file."""
        require_request(wire.BACKUP, "take a snapshot")
        # In mixed mode, where tokens are still optional, a client without a token has no principal
        # and passes the check above.
        if PRINCIPAL.get() is None and self._node.catalog.mode == "mixed":
            raise Denied("Taking a snapshot requires an admin token.")
        if consistency == "linearizable":
            await self._node.barrier()

        revision, chunks = self._node.dump()
        snap = SnapshotMeta(index=revision, ballot=NO_BALLOT, kind=KIND_BATCH, chain=0)
        return revision, backup(snap, chunks, cluster=int(self._node.cluster, 16))

    async def cluster(self, request: ClusterRequest) -> ClusterState:
        """List or change the members of the cluster, or raise the cluster version."""
        require_request(wire.CLUSTER, "view or change cluster members")
        node = self._node
        peers = node.peers
        if request.operation != "status" and not effective_identity(PRINCIPAL.get()).grants.admin:
            raise Denied("Only an admin may change the cluster. Use an admin token.")

        if request.operation != "upgrade":
            return await peers.handle(request)

        await node.barrier()
        await self._cluster_version.upgrade(self._write, anyway=request.anyway)
        if peers.are_possible:
            return await peers.handle(ClusterRequest("status"))
        return _state_without_members(node)


def _state_without_members(node: Node) -> ClusterState:
    """Return the cluster state of an in-memory node, which cannot have peers."""
    status = node.engine.status
    return ClusterState(
        node=node.name,
        cluster=node.cluster,
        engine=status.engine,
        epoch=status.epoch,
        released=status.released,
        leader=status.leader,
        last=node.revision,
        commit=node.revision,
        members=[],
    )
