"""Distribute and rotate the cluster secret, and record in the log which nodes the cluster trusts.

A secret changes in two steps so that no node is locked out. First every node stages the new secret,
without using it yet. Then one log entry activates it. A cluster that is open, without a secret,
gets its first secret in the same way. The log contains only the fingerprint of a secret, never the
secret itself.

Each node stores its secrets in its ``NodeKeys``:

    present     The secret with which the nodes authenticate.
    staged      New secrets that the log has not activated yet.
    given       The secret from ``--secret-file``, which is staged at startup if it is new.
    previous    The secret that a rotation has retired. Clients may still use its fingerprint.

The log's decisions are in ``catalog.trust``, and each node updates its ``NodeKeys`` to match:

    fingerprint   The latest activated secret. It becomes the node's present secret.
    previous      The replaced secret. It is cleared when the rotation is finished.
    is_reopened   Whether an admin lets nodes connect without the secret again. The node stores
                  this as ``NodeKeys.is_optional``.
"""

import contextlib
from typing import Final

import msgspec

from waypost._base.protocol.access.certificates import key_hash, requested_key
from waypost._base.protocol.access.identities import sha256_of
from waypost._base.protocol.member_names import validate_member_name
from waypost._base.protocol.native.commands import (
    AdmitNode,
    Command,
    DismissNode,
    RotateSecret,
    Secure,
)
from waypost._consensus.core.epoch import Epoch
from waypost._server.cluster.peer_calls import STAGE, PeerCalls
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.pki.cluster_secret import ClusterSecret, generate_cluster_secret
from waypost._server.registry.auth.principals import PRINCIPAL, OperatorPrincipal, Principal
from waypost._server.registry.node import Node
from waypost._server.registry.operations.writer import write_for
from waypost._server.registry.writes.errors import unwrap
from waypost._server.runtime.wakeups import wakeups
from waypost._server.transport.peer_frames import Admitted, Invited, encode
from waypost._server.transport.peers import Peers
from waypost.errors import Invalid, Rejected, Unavailable, WaypostError, none_of

_decode_texts = msgspec.msgpack.Decoder(list[str]).decode

# How often `keep_up_to_date` looks for changes. The interval is short so that a removed node loses
# access quickly.
_UPDATE_EVERY_S: Final = 0.25


class ClusterSecurity:
    def __init__(self, node: Node, engine: MemberEngine, peers: Peers, calls: PeerCalls) -> None:
        self._node = node
        self._secrets = node.keys
        self._engine = engine
        self._peers = peers
        self._calls = calls

        # The principal that changes the secret if the request for the change has no principal.
        self._itself = OperatorPrincipal(node.writes, protocol="cluster")

        self.trusted_nodes = TrustedNodes(node, engine, peers)
        calls.serve(STAGE, self._handle_stage)

        # This callback switches the secret, so it must run before the API callbacks that read it.
        node.on_new_access.insert(0, self._apply_security_state)
        self._secrets.on_change.append(peers.reconsider)
        self._apply_security_state()

    def _apply_security_state(self) -> None:
        """Use the secret that the log names, and retire the previous one after a rotation."""
        trust = self._node.catalog.trust
        self._secrets.use_staged(trust.fingerprint)
        if trust.fingerprint == self._secrets.fingerprint and not trust.previous:
            self._secrets.retire_previous()
        self._peers.reconsider()

    # Changing the secret

    async def secure(self, *, may_send: bool) -> list[str]:
        """Require all nodes to authenticate with the cluster secret.

        Return the names of the nodes to which the secret had to be sent in plaintext. ``may_send``
        allows that, but only for a secret that this call generates. An existing secret is never
        sent, because operators distribute one with ``--secret-file`` to keep it off the network.
        """
        # Prefer the secret that is in use, and then the one from --secret-file.
        existing_secret = self._secrets.present or self._secrets.given
        if existing_secret is None:
            self._require_disks()
        secret = existing_secret or ClusterSecret(generate_cluster_secret())

        peers_without_secret = dict[int, str]()
        for nid, name in (self._other_members() | self._learners()).items():
            if not await self._peer_has_secret(nid, name, secret):
                peers_without_secret[nid] = name

        if peers_without_secret and (existing_secret or not may_send):
            names = ", ".join(peers_without_secret.values())
            raise Rejected(
                f"The cluster secret is missing on {names}. Restart the nodes one at a time "
                "with --secret-file, then try again."
            )

        await self._stage(secret, peers_without_secret)
        await self._commit_secret(Secure(secret.fingerprint))
        return list(peers_without_secret.values())

    async def rotate(
        self, text: str, without: tuple[str, ...], learners: tuple[str, ...]
    ) -> list[str]:
        """Replace the cluster secret, and return the names of the peers that received it.

        ``text`` is the new secret, or empty to generate one. The recipients are the members that
        are not named in ``without``, and the learners that are named in ``learners``.
        """
        self._require_disks()
        secret = ClusterSecret(text or generate_cluster_secret())
        previous = self._secrets.fingerprint

        if secret.fingerprint == previous:
            return []
        if self._secrets.is_retired(secret.fingerprint):
            raise Invalid(
                "The cluster has used this secret before. Generate a new secret.", field="secret"
            )
        if self._node.catalog.trust.previous:
            raise Rejected(
                "The previous rotation is not finished. Run 'waypost cluster rotate "
                "--finish' first."
            )

        epoch = self._engine.member_status.epoch  # Each change of membership begins a new epoch.
        recipients = self._recipients(without, learners)
        # A rotation revokes the nodes that it leaves out, so the log must know every node's key.
        await self.trusted_nodes.record_nodes()
        await self._stage(secret, recipients)

        if self._engine.member_status.epoch.number != epoch.number:
            raise Rejected(
                "Cluster membership changed during the rotation. Check 'waypost cluster "
                "status' and try again."
            )

        # Only this node and the recipients stay trusted. Each is identified by its public key.
        trust = self._node.catalog.trust
        own_key = self._secrets.key_hash
        recipient_keys = [trust.key_of(nid, epoch.members) for nid in recipients]
        command = RotateSecret(
            fingerprint=secret.fingerprint,
            previous=previous,
            node_keys=(own_key, *recipient_keys),
            epoch=epoch.number,
        )
        await self._commit_secret(command)
        return list(recipients.values())

    def _require_disks(self) -> None:
        """Raise ``Rejected`` if a member would forget a new secret when it restarts."""
        # The epoch lists only the members that have a disk. If the log is in etcd, the engine
        # also counts the running diskless nodes as members.
        members_with_disk = self._engine.member_status.epoch.members
        all_members = self._engine.members
        names = sorted(
            peer.name for nid, peer in all_members.items() if nid not in members_with_disk
        )
        if names:
            raise Rejected(
                f"A new secret cannot be stored on the diskless nodes ({', '.join(names)}). Stop "
                "them, change the secret on any nodes that have a data directory, and start them "
                "with the new --secret-file."
            )

    def _recipients(self, without: tuple[str, ...], learners: tuple[str, ...]) -> dict[int, str]:
        """Validate the names passed to ``rotate``, and return the recipients' names by id."""
        members = self._other_members()
        unknown = set(without) - set(members.values())
        if unknown:
            name = next(iter(unknown))
            raise Invalid(
                f"Invalid name for --without. {none_of(name, members.values())}", field="without"
            )

        staying = {nid: name for nid, name in members.items() if name not in without}
        keeps_majority = 2 * (len(staying) + 1) > len(members) + 1  # Both counts add this node.
        if not keeps_majority:
            raise Invalid(
                "Excluding these members would leave no majority. Remove them from the "
                "cluster first.",
                field="without",
            )

        named = {nid: name for nid, name in self._learners().items() if name in learners}
        if sorted(named.values()) != sorted(set(learners)):
            raise Invalid(
                "Each name passed to --with must match exactly one connected learner.", field="with"
            )
        return staying | named

    async def _commit_secret(self, command: Secure | RotateSecret) -> None:
        """Activate a staged secret through the log, and store it on this node's disk."""
        # The write is made on behalf of the client that sent the current request, if any.
        principal = PRINCIPAL.get() or self._itself

        # An operator is a client whose token is signed with the cluster secret, so this change
        # invalidates its token. ``OperatorPrincipal.refresh`` skips the token check while
        # ``changes_of_secret`` is above 0, so that the operator still receives the response. Other
        # clients need no exemption, and counting on ``_itself``, which has no token, has no effect.
        operator = principal if isinstance(principal, OperatorPrincipal) else self._itself
        operator.changes_of_secret += 1

        try:
            await _commit_all(self._node, principal, [command])
            await self._secrets.flush()  # The operator may read the new secret from its file.
        finally:
            operator.changes_of_secret -= 1

    def _other_members(self) -> dict[int, str]:
        members = self._engine.members
        me = self._peers.me
        if me.nid not in members:
            raise Rejected(
                f"Node {me.name} is a learner and cannot change the secret. Send the request "
                "to a member."
            )
        return {nid: peer.name for nid, peer in members.items() if nid != me.nid}

    def _learners(self) -> dict[int, str]:
        members = self._engine.members
        return {hello.nid: hello.name for hello in self._peers.present if hello.nid not in members}

    # Staging a secret

    async def _stage(self, secret: ClusterSecret, nodes: dict[int, str]) -> None:
        """Stage a secret on this node and on ``nodes``, which has the peers' names by id."""
        await self._secrets.stage(secret)
        for nid, name in nodes.items():
            await self._call_stage(nid, name, [secret.fingerprint, secret.text])

    async def _peer_has_secret(self, nid: int, name: str, secret: ClusterSecret) -> bool:
        """Ask a peer whether it uses or has staged a secret. Only the fingerprint is sent."""
        no_text = ""
        return bool(await self._call_stage(nid, name, [secret.fingerprint, no_text]))

    async def _call_stage(self, nid: int, name: str, request: list[str]) -> bytes:
        """Call ``_handle_stage`` on a peer, and raise ``Rejected`` if the peer is unavailable."""
        try:
            return await self._calls.call(nid, STAGE, encode(request))
        except Unavailable as error:
            raise Rejected(
                f"Node {name} cannot receive the secret. {error.message} Every member must be up "
                "and run this version. Remove a lost member, or exclude it from the rotation "
                "with --without."
            ) from None

    async def _handle_stage(self, src: int, body: bytes) -> bytes:
        """Stage the secret that a peer sends, if any, and report whether this node has it.

        The request is ``[fingerprint, text]``. An empty text only asks about the fingerprint.
        """
        fingerprint, text = _decode_texts(body)
        # Catch up with the log before staging the secret. Applying an earlier secret change
        # discards all staged secrets, so the new secret would otherwise be lost.
        await self._node.barrier()

        if text:
            # Only an authenticated member may stage a secret, because staging is enough to take
            # over this node: if a peer connects with a staged secret, ``Peers.accept`` assumes
            # that the log has activated it, and switches to it without waiting for the entry.
            # In a cluster that has no secret yet, a peer without one counts as verified.
            is_member = src in self._engine.member_status.epoch.members
            if not is_member or not self._peers.is_verified(src):
                raise Rejected("Only a member that has the current secret may propose a new one.")
            await self._secrets.stage(ClusterSecret(text))

        present_and_staged = self._secrets.trusted
        has_secret = any(secret.fingerprint == fingerprint for secret in present_and_staged)
        return b"yes" if has_secret else b""

    # Giving the secret to an invited node

    def require_joinable(self) -> None:
        """Raise ``Invalid`` if this node has no copy of the log to send to a joining node."""
        if not self._peers.me.has_disk:
            raise Invalid(
                f"Node {self._node.name} has no data directory, so no node can join through it. "
                "Start the new node with the same --etcd and --secret-file instead.",
                field="join",
            )

    async def admit(self, invited: Invited, address: str) -> Admitted:
        """Redeem an invite and return the cluster secret, or raise ``Rejected``."""
        validate_member_name(invited.name)
        node = self._node
        invite = sha256_of(invited.invite)
        await node.barrier()

        key = key_hash(requested_key(invited.request, invite))
        command = AdmitNode(key, invited.name, invite=invite)
        # Validate the invite locally first, so that a forged invite cannot cause a log write.
        refusal = node.catalog.trust.refusal_of(command, node.catalog.now_ms)
        if refusal:
            unwrap(refusal)  # This raises the error for the refusal.

        principal = OperatorPrincipal(node.writes, protocol="invite")
        principal.address = address
        await _commit_all(self._node, principal, [command])

        present = self._secrets.present
        previous = self._secrets.previous
        # ``trust.admitted`` has the keys of the nodes that may connect. A rotation can revoke one.
        if present is None or key not in node.catalog.trust.admitted:
            raise Rejected(
                "The cluster secret changed while the invite was being redeemed. Request a "
                "new invite."
            )
        return Admitted(present.text, "" if previous is None else previous.text)

    # The background task

    async def keep_up_to_date(self) -> None:
        """Periodically check whether the secret is optional, and record added and removed nodes.

        Every node performs the check. Only the leader records nodes.
        """
        was_due = False
        while True:
            await wakeups().sleep(_UPDATE_EVERY_S)
            # Record a change only after it has been pending for two consecutive iterations. The
            # delay lets a removed node respond to the removal request before its key is revoked.
            is_due = self._engine.can_append and bool(self.trusted_nodes.unrecorded_changes())
            with contextlib.suppress(WaypostError):
                await self._update_whether_optional()
                if is_due and was_due:
                    await self.trusted_nodes.record_nodes()
            was_due = is_due

    async def _update_whether_optional(self) -> None:
        """Accept peers without the secret if, and only if, an admin has reopened the cluster."""
        if self._node.catalog.trust.is_reopened != self._secrets.is_optional:
            # Catch up first. This node may have just replayed an old ``Reopen`` command, although
            # a later log entry has made the secret mandatory again.
            await self._node.barrier()
            await self._secrets.set_optional(self._node.catalog.trust.is_reopened)
            self._apply_security_state()


class TrustedNodes:
    """Keeps the node keys in the log consistent with the cluster's members and learners.

    In a cluster with a secret, each node also has a key pair of its own. The log records the node
    key (see ``catalog.tables.trust``) when the node is admitted, and revokes it permanently when
    the node is dismissed.
    """

    def __init__(self, node: Node, engine: MemberEngine, peers: Peers) -> None:
        self._node = node
        self._engine = engine
        self._peers = peers

    async def record_nodes(self) -> None:
        """Write the keys of new nodes to the log, and revoke the keys of removed nodes.

        This method must run before every membership change. An epoch lists only the nodes that the
        most recent change removed, so after another change, their keys could no longer be found.
        """
        commands = self.unrecorded_changes()
        if commands:
            await self._node.write_own(commands)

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
            await self._node.write_own(commands)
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


async def _commit_all(node: Node, principal: Principal, commands: list[Command]) -> None:
    """Write commands to the log, and raise the error of the first one that is refused."""
    done = await write_for(node, principal, commands, is_repeated=True)
    for outcome in done.outcomes:
        unwrap(outcome)
