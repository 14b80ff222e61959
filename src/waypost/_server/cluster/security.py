"""Distribute and rotate the cluster secret, and record which node keys are trusted.

A secret changes in two steps so that no node is locked out. First every node stages the new secret,
and then one log entry activates it. An open cluster gets its first secret in the same way. The
secret itself is never written to the log.

To *stage* a secret is to give it to a node that does not use it yet. The log names a secret by its
*fingerprint*. An *open* cluster has no secret. Each node also has its own key, which the log
records when the node is *admitted* and revokes when the node is *dismissed*.
"""

import contextlib
from typing import Final

import msgspec

from waypost._consensus.core.epoch import Epoch
from waypost._protocol.access.certificates import key_hash, requested_key
from waypost._protocol.access.identities import sha256_of
from waypost._protocol.member_names import validate_member_name
from waypost._protocol.native.commands import AdmitNode, Command, DismissNode, RotateSecret, Secure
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

RECORD_EVERY_S: Final = 0.25
"""How often the leader checks whether nodes were added or removed, to update the trusted keys.

The interval is short so that a removed node loses access quickly.
"""
_decode_texts = msgspec.msgpack.Decoder(list[str]).decode


class ClusterSecurity:
    """Manages the cluster secret and the trusted node keys on one node."""

    def __init__(self, node: Node, engine: MemberEngine, peers: Peers, calls: PeerCalls) -> None:
        self._node = node
        self._keys = node.keys
        self._engine = engine
        self._peers = peers
        self._calls = calls
        self._itself = OperatorPrincipal(node.writes, protocol="cluster")
        """The principal of the writes that this node makes without a client's request."""
        calls.serve(STAGE, self._handle_stage)

        # This callback updates the keys, so it must run before the API callbacks that read them.
        node.on_new_access.insert(0, self._apply_security_state)
        self._keys.on_change.append(peers.reconsider)
        self._apply_security_state()

    def _apply_security_state(self) -> None:
        """Use the secret that the log names, and retire the previous one after a rotation."""
        trust = self._node.catalog.trust
        self._keys.use_staged(trust.fingerprint)
        if trust.fingerprint == self._keys.fingerprint and not trust.previous:
            self._keys.retire_previous()
        self._peers.reconsider()

    async def _confirm_reopening(self) -> None:
        """Catch up with the log, and then update whether peers may connect without the secret.

        A node that is still catching up may have just replayed an old ``Reopen`` command, which
        made the secret optional. A later log entry may have made the secret mandatory again.
        """
        if self._node.catalog.trust.is_reopened != self._keys.is_optional:
            await self._node.barrier()
            await self._keys.set_optional(self._node.catalog.trust.is_reopened)
            self._apply_security_state()

    # The secret

    async def secure(self, *, may_send: bool) -> list[str]:
        """Require all nodes to authenticate with the cluster secret.

        Return the names of the nodes to which the secret had to be sent in plaintext.
        ``may_send`` allows that, but only for a secret that this call has generated.
        """
        # Prefer the secret that is in use, and then the one from --secret-file.
        known = self._keys.present or self._keys.given
        if known is None:
            self._require_disks()
        secret = known or ClusterSecret(generate_cluster_secret())

        lacking = dict[int, str]()
        for nid, name in (self._other_members() | self._learners()).items():
            if not await self._stage_on_peer(nid, name, secret.fingerprint):
                lacking[nid] = name
        may_send_plaintext = may_send and not known
        if lacking and not may_send_plaintext:
            raise Rejected(
                f"The cluster secret is missing on {', '.join(lacking.values())}. Restart the "
                "nodes one at a time with --secret-file, then try again."
            )

        await self._stage(secret, lacking)
        await self._commit_secret(Secure(secret.fingerprint))
        return list(lacking.values())

    async def rotate(
        self, text: str, without: tuple[str, ...], learners: tuple[str, ...]
    ) -> list[str]:
        """Replace the cluster secret, and return the names of the peers that received it.

        ``text`` is the new secret, or empty to generate one. The recipients are the members that
        are not named in ``without``, and the learners that are named in ``learners``.
        """
        self._require_disks()
        secret = ClusterSecret(text or generate_cluster_secret())
        previous = self._keys.fingerprint

        if secret.fingerprint == previous:
            return []
        if self._keys.is_retired(secret.fingerprint):
            raise Invalid(
                "The cluster has used this secret before. Generate a new secret.", field="secret"
            )
        if self._node.catalog.trust.previous:
            raise Rejected(
                "The previous rotation is not finished. Run 'waypost cluster rotate "
                "--finish' first."
            )

        epoch = self._engine.member_status.epoch
        others = self._recipients(without, learners)
        await self.record_nodes()
        await self._stage(secret, others)

        if self._engine.member_status.epoch.number != epoch.number:
            raise Rejected(
                "Cluster membership changed during the rotation. Check 'waypost cluster "
                "status' and try again."
            )

        trust = self._node.catalog.trust
        keys = (self._keys.key_hash, *(trust.key_of(nid, epoch.members) for nid in others))
        await self._commit_secret(RotateSecret(secret.fingerprint, previous, keys, epoch.number))
        return list(others.values())

    def _require_disks(self) -> None:
        """Raise ``Rejected`` if a member would forget a new secret when it restarts."""
        stored = self._engine.member_status.epoch.members
        names = sorted(peer.name for nid, peer in self._engine.members.items() if nid not in stored)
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
        principal = PRINCIPAL.get() or self._itself
        operator = principal if isinstance(principal, OperatorPrincipal) else self._itself
        # The new secret invalidates the operator's token. While this count is above 0, the token is
        # not rechecked, so the operator still receives the response.
        operator.changes_of_secret += 1

        try:
            await self._commit(principal, [command])
            await self._keys.flush()  # The operator may read the new secret from its file.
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

    async def _stage(self, secret: ClusterSecret, nodes: dict[int, str]) -> None:
        """Stage a secret on this node and on ``nodes``, which has the peers' names by id."""
        await self._keys.stage(secret)
        for nid, name in nodes.items():
            await self._stage_on_peer(nid, name, secret.fingerprint, secret.text)

    async def _stage_on_peer(self, nid: int, name: str, fingerprint: str, text: str = "") -> bool:
        """Return True if a node has the secret with this fingerprint.

        If ``text`` is given, the secret is sent to the node first.
        """
        try:
            return bool(await self._calls.call(nid, STAGE, encode([fingerprint, text])))
        except Unavailable as error:
            raise Rejected(
                f"Node {name} cannot receive the secret. {error.message} Every member must be up "
                "and run this version. Remove a lost member, or exclude it from the rotation "
                "with --without."
            ) from None

    async def _handle_stage(self, src: int, body: bytes) -> bytes:
        fingerprint, text = _decode_texts(body)
        # Catch up with the log before staging the secret. Applying an earlier secret change
        # discards all staged secrets, so the new secret would otherwise be lost.
        await self._node.barrier()

        if text:
            # Accept a new secret only from an authenticated member. Any peer that can stage a
            # secret on this node could also make the node start using that secret (see
            # ``Peers.accept``).
            is_member = src in self._engine.member_status.epoch.members
            if not is_member or not self._peers.is_verified(src):
                raise Rejected("Only a member that has the current secret may propose a new one.")
            await self._keys.stage(ClusterSecret(text))

        has_secret = any(secret.fingerprint == fingerprint for secret in self._keys.trusted)
        return b"yes" if has_secret else b""

    # Node keys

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
        await self._commit(principal, [command])

        present = self._keys.present
        previous = self._keys.previous
        if present is None or key not in node.catalog.trust.admitted:
            raise Rejected(
                "The cluster secret changed while the invite was being redeemed. Request a "
                "new invite."
            )
        return Admitted(present.text, "" if previous is None else previous.text)

    async def keep_recording(self) -> None:
        """Periodically record the keys of new and removed nodes while this node is the leader."""
        was_due = False
        while True:
            await wakeups().sleep(RECORD_EVERY_S)
            # Record a change only after it has been pending for two consecutive iterations. The
            # delay lets a removed node respond to the removal request before its key is revoked.
            is_due = self._engine.can_append and bool(self._unrecorded())
            with contextlib.suppress(WaypostError):
                await self._confirm_reopening()
                if is_due and was_due:
                    await self.record_nodes()
            was_due = is_due

    async def record_nodes(self) -> None:
        """Write the keys of new nodes to the log, and revoke the keys of removed nodes.

        This method must run before every membership change. An epoch lists only the nodes that the
        most recent change removed, so after another change, their keys could no longer be found.
        """
        commands = self._unrecorded()
        if commands:
            await self._commit(self._itself, commands)

    async def dismiss_learner(self, name: str) -> bool:
        """Revoke the keys of the learners with this name. Return False if there are none."""
        await self.record_nodes()
        epoch = self._engine.member_status.epoch
        commands: list[Command] = [
            DismissNode(key, name, epoch.number)
            for key, node in self._node.catalog.trust.admitted.items()
            if node.name == name and node.nid not in epoch.members
        ]

        if commands:
            await self._commit(self._itself, commands)
        return bool(commands)

    def _unrecorded(self) -> list[Command]:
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

        nodes = {nid: (peer.key, peer.name) for nid, peer in epoch.members.items()}
        # A diskless node has a new key after every start, and publishes that key in etcd instead.
        nodes |= {
            hello.nid: (hello.key, hello.name) for hello in self._peers.present if hello.has_disk
        }
        if me.has_disk:
            nodes[me.nid] = self._keys.key_hash, me.name

        recorded = [key for key, node in trust.admitted.items() if node.nid]
        known = {b"", *trust.dismissed, *recorded}  # A node without a key has nothing to record.
        return [AdmitNode(key, name, nid) for nid, (key, name) in nodes.items() if key not in known]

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
        for node in self._node.catalog.trust.admitted.values():
            if node.nid == nid:
                return "invite" if node.is_invited else "secret"
        return ""

    async def _commit(self, principal: Principal, commands: list[Command]) -> None:
        done = await write_for(self._node, principal, commands, is_repeated=True)
        for outcome in done.outcomes:
            unwrap(outcome)
