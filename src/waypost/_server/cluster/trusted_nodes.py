"""Record in the log which nodes the cluster trusts.

In a cluster with a secret, each node also has a key pair of its own. *Key* here means the hash of a
node's public key. The log records the key when the node is *admitted*, and revokes it permanently
when the node is *dismissed*. ``catalog.trust`` has the result.

An *epoch* is a section of the log with fixed members, so every membership change starts a new one.
A *learner* is a node that follows the log without being a member.
"""

from waypost._consensus.core.epoch import Epoch
from waypost._protocol.native.commands import AdmitNode, Command, DismissNode
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.registry.auth.principals import Principal
from waypost._server.registry.node import Node
from waypost._server.registry.operations.writer import write_for
from waypost._server.registry.writes.errors import unwrap
from waypost._server.transport.peers import Peers


class TrustedNodes:
    """Keeps the node keys in the log consistent with the cluster's members and learners."""

    def __init__(
        self, node: Node, engine: MemberEngine, peers: Peers, principal: Principal
    ) -> None:
        """Create the recorder, which writes to the log as ``principal``."""
        self._node = node
        self._engine = engine
        self._peers = peers
        self._principal = principal

    async def record_nodes(self) -> None:
        """Write the keys of new nodes to the log, and revoke the keys of removed nodes.

        This method must run before every membership change. An epoch lists only the nodes that the
        most recent change removed, so after another change, their keys could no longer be found.
        """
        commands = self.unrecorded_changes()
        if commands:
            await commit_all(self._node, self._principal, commands)

    async def dismiss_learner(self, name: str) -> bool:
        """Revoke the keys of the learners with this name. Return False if there are none."""
        await self.record_nodes()
        epoch = self._engine.member_status.epoch
        commands: list[Command] = [
            DismissNode(key, name, epoch.number)
            for key, admitted in self._node.catalog.trust.admitted.items()
            if admitted.name == name and admitted.nid not in epoch.members
        ]

        if commands:
            await commit_all(self._node, self._principal, commands)
        return bool(commands)

    def unrecorded_changes(self) -> list[Command]:
        """Return the commands that admit the new nodes and dismiss the removed members."""
        status = self._engine.member_status
        commands = self._admissions(status.epoch)
        # Revoke the keys of removed members only after a majority of the new members has stored the
        # old log entries. Until then, the new members may need to fetch those entries from the
        # removed members.
        if status.released:
            commands += self._dismissals(status.epoch)
        return commands

    def _admissions(self, epoch: Epoch) -> list[Command]:
        """Return a command for each member or connected node whose key the log does not have."""
        trust = self._node.catalog.trust
        me = self._peers.me

        admissions = {
            nid: AdmitNode(peer.key, peer.name, nid) for nid, peer in epoch.members.items()
        }
        # A diskless node has a new key after every start, and publishes that key in etcd instead.
        for hello in self._peers.present:
            if hello.has_disk:
                admissions[hello.nid] = AdmitNode(hello.key, hello.name, hello.nid)
        if me.has_disk:
            admissions[me.nid] = AdmitNode(self._node.keys.key_hash, me.name, me.nid)

        # An invite admits a key before the node has an id. That key is recorded again with the id.
        recorded = [key for key, admitted in trust.admitted.items() if admitted.nid]
        known = {b"", *trust.dismissed, *recorded}  # A node without a key has nothing to record.
        return [command for command in admissions.values() if command.node_key not in known]

    def _dismissals(self, epoch: Epoch) -> list[Command]:
        """Return a command for each member that ``epoch`` has removed and whose key is valid."""
        trust = self._node.catalog.trust
        previous_members = epoch.sources

        commands: list[Command] = []
        for nid in previous_members.keys() - epoch.members.keys():
            key = trust.key_of(nid, previous_members)
            if key and key not in trust.dismissed:
                commands.append(DismissNode(key, previous_members[nid].name, epoch.number))
        return commands

    def admitted_by(self, nid: int) -> str:
        """Return how a node was admitted: "invite", "secret", or "" if unknown."""
        for admitted in self._node.catalog.trust.admitted.values():
            if admitted.nid == nid:
                return "invite" if admitted.is_invited else "secret"
        return ""


async def commit_all(node: Node, principal: Principal, commands: list[Command]) -> None:
    """Write commands to the log, and raise the error of the first one that is refused."""
    done = await write_for(node, principal, commands, is_repeated=True)
    for outcome in done.outcomes:
        unwrap(outcome)
