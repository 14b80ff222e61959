"""Gives the nodes of a cluster their secret, changes it, and records whose keys are trusted.

A secret is changed in two steps, so that no node is left behind: every node stages it, and then one
entry of the log makes it the present one.  An open cluster gets its first secret in the same way.
The secret itself never enters the log.
"""

import asyncio
import contextlib
from typing import Final

import msgspec

from waypost._protocol.certificates import key_hash, requested_key
from waypost._protocol.commands import AdmitNode, Command, DismissNode, RotateSecret, Secure
from waypost._protocol.identities import sha256_of
from waypost._protocol.member_names import validate_member_name
from waypost._server.cluster.peer_calls import STAGE, UNSECURED, PeerCalls
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.pki.cluster_secret import ClusterSecret, generate_cluster_secret
from waypost._server.registry.auth.principals import PRINCIPAL, OperatorPrincipal, Principal
from waypost._server.registry.node import Node
from waypost._server.registry.operations.services import write_for
from waypost._server.registry.writes.errors import unwrap
from waypost._server.transport.peer_frames import Admitted, Invited, encode
from waypost._server.transport.peers import Peers
from waypost.errors import Invalid, Rejected, Unavailable, WaypostError, none_of

RECORD_EVERY_S: Final = 0.25
_decode_texts = msgspec.msgpack.Decoder(list[str]).decode


class ClusterSecurity:
    """One node's part in all of that."""

    def __init__(self, node: Node, engine: MemberEngine, peers: Peers, calls: PeerCalls) -> None:
        self._node = node
        self._keys = node.keys
        self._engine = engine
        self._peers = peers
        self._calls = calls
        self._itself = OperatorPrincipal(node, protocol="cluster")
        calls.serve(STAGE, self._handle_stage)
        calls.serve(UNSECURED, self._handle_unsecured)
        node.on_new_access.insert(
            0, self._apply_security_state
        )  # before the doors, which look at the keys
        self._keys.on_change.append(peers.reconsider)
        self._apply_security_state()

    def _apply_security_state(self) -> None:
        trust = self._node.catalog.trust
        self._peers.takes_plain = trust.is_reopened and self._keys.is_optional
        self._keys.use_staged(trust.fingerprint)
        if trust.fingerprint == self._keys.fingerprint and not trust.previous:
            self._keys.retire_previous()
        self._peers.reconsider()

    async def _confirm_reopening(self) -> None:
        """The log alone is not believed: a node that catches up may pass an old reopening."""
        if self._node.catalog.trust.is_reopened != self._keys.is_optional:
            await self._node.barrier()
            self._keys.set_optional(self._node.catalog.trust.is_reopened)
            self._apply_security_state()

    # The secret

    async def secure(self, *, may_send: bool) -> list[str]:
        """Let all nodes prove who they are; returns those that got the secret in clear."""
        known = self._keys.present or self._keys.given
        secret = known or ClusterSecret(generate_cluster_secret())
        lacking = {
            nid: name
            for nid, name in (self._other_members() | self._learners()).items()
            if not await self._stage_at(nid, name, secret.fingerprint)
        }
        if lacking and (known or not may_send):
            raise Rejected(
                f"secret: {', '.join(lacking.values())} lack it: restart each node with "
                "--secret-file, one after the other, and ask again"
            )
        await self._stage(secret, lacking)
        await self._commit_secret(Secure(secret.fingerprint))
        return list(lacking.values())

    async def rotate(
        self, text: str, without: tuple[str, ...], learners: tuple[str, ...]
    ) -> list[str]:
        """Replace the secret; returns the other nodes that got the new one."""
        secret, previous = ClusterSecret(text or generate_cluster_secret()), self._keys.fingerprint
        if secret.fingerprint == previous:
            return []
        if self._keys.was_used(secret.fingerprint):
            raise Invalid("secret: the cluster has had it before: make a new one", field="secret")
        if self._node.catalog.trust.previous:
            raise Rejected("secret: the last rotation is not finished: run it with --finish first")
        epoch, others = self._engine.member_status.epoch, self._recipients(without, learners)
        await self.record_nodes()
        await self._stage(secret, others)
        if self._engine.member_status.epoch.number != epoch.number:
            raise Rejected("members: they have changed meanwhile: look at them, and ask again")
        trust = self._node.catalog.trust
        keys = (self._keys.key_hash, *(trust.key_of(nid, epoch.members) for nid in others))
        await self._commit_secret(RotateSecret(secret.fingerprint, previous, keys, epoch.number))
        return list(others.values())

    def _recipients(self, without: tuple[str, ...], learners: tuple[str, ...]) -> dict[int, str]:
        members = self._other_members()
        for name in set(without) - set(members.values()):
            raise Invalid(f"without: {none_of(name, members.values())}", field="without")
        staying = {nid: name for nid, name in members.items() if name not in without}
        if 2 * (len(staying) + 1) <= len(members) + 1:
            raise Invalid("without: no majority would be left: remove them first", field="without")
        named = {nid: name for nid, name in self._learners().items() if name in learners}
        if sorted(named.values()) != sorted(set(learners)):
            raise Invalid("with: each name must be that of one connected learner", field="with")
        return staying | named

    async def _commit_secret(self, command: Secure | RotateSecret) -> None:
        principal = PRINCIPAL.get() or self._itself
        operator = principal if isinstance(principal, OperatorPrincipal) else self._itself
        operator.changes_of_secret += 1
        try:
            await self._commit(principal, [command])
        finally:
            operator.changes_of_secret -= 1

    def _other_members(self) -> dict[int, str]:
        members, me = self._engine.member_status.epoch.members, self._peers.me
        if me.nid not in members:
            raise Rejected(f"secret: {me.name} is a learner: ask a member to change it")
        return {nid: peer.name for nid, peer in members.items() if nid != me.nid}

    def _learners(self) -> dict[int, str]:
        members = self._engine.member_status.epoch.members
        return {hello.nid: hello.name for hello in self._peers.present if hello.nid not in members}

    async def _stage(self, secret: ClusterSecret, nodes: dict[int, str]) -> None:
        self._keys.stage(secret)
        for nid, name in nodes.items():
            await self._stage_at(nid, name, secret.fingerprint, secret.text)

    async def _stage_at(self, nid: int, name: str, fingerprint: str, text: str = "") -> bool:
        """Tell whether a node has a secret, after sending it if there is a ``text``."""
        try:
            return bool(await self._calls.call(nid, STAGE, encode([fingerprint, text])))
        except Unavailable as error:
            raise Rejected(
                f"secret: {name} cannot take it ({error.message}): every member must be up and run "
                "this version; remove one that is lost, or leave it out of a rotation by --without"
            ) from None

    async def _handle_stage(self, src: int, body: bytes) -> bytes:
        fingerprint, text = _decode_texts(body)
        await self._node.barrier()  # applying an earlier change would drop what is staged now
        if text:
            # Whoever can stage a secret here can make this node use it (``Peers.accept``).
            if src not in self._engine.member_status.epoch.members or not self._peers.is_verified(
                src
            ):
                raise Rejected("secret: only a member that has the present one may offer another")
            self._keys.stage(ClusterSecret(text))
        return b"yes" * any(each.fingerprint == fingerprint for each in self._keys.trusted)

    # Clients

    async def unsecured_clients(self, insecure_reason: str) -> list[str]:
        """Who comes without a token or without TLS, at any node that is connected."""
        found = self._node.connection_tracker.unsecured(insecure_reason)
        for hello in self._peers.present:
            found += _decode_texts(
                await self._calls.call(hello.nid, UNSECURED, insecure_reason.encode())
            )
        return found

    async def _handle_unsecured(self, _: int, body: bytes) -> bytes:
        return encode(self._node.connection_tracker.unsecured(body.decode()))

    # The keys of nodes

    async def admit(self, invited: Invited, address: str) -> Admitted:
        """Spend an invite, and hand out the secret; raises ``Rejected``."""
        validate_member_name(invited.name)
        node, invite = self._node, sha256_of(invited.invite)
        await node.barrier()
        key = key_hash(requested_key(invited.request, invite))
        command = AdmitNode(key, invited.name, invite=invite)
        # The log decides, but a stranger with a made-up invite must not write to it.
        unwrap(node.catalog.trust.refusal_of(command, node.catalog.now_ms) or 0)
        principal = OperatorPrincipal(node, protocol="invite")
        principal.address = address
        await self._commit(principal, [command])
        present, previous = self._keys.present, self._keys.previous
        if present is None or key not in node.catalog.trust.admitted:
            raise Rejected("invite: the secret has changed meanwhile: ask for a new one")
        return Admitted(present.text, "" if previous is None else previous.text)

    async def keep_recording(self) -> None:
        """As the leader, record the keys of nodes that have come or were removed."""
        was_due = False
        while True:
            await asyncio.sleep(RECORD_EVERY_S)
            # One round later, so that a removed node can still answer the operator who removed it.
            is_due = self._engine.can_append and bool(self._unrecorded())
            with contextlib.suppress(WaypostError):
                await self._confirm_reopening()
                if is_due and was_due:
                    await self.record_nodes()
            was_due = is_due

    async def record_nodes(self) -> None:
        """Do so now.  It must precede each epoch, which forgets whom the last one removed."""
        if commands := self._unrecorded():
            await self._commit(self._itself, commands)

    async def dismiss_learner(self, name: str) -> bool:
        """Refuse the keys of the nodes of this name that have no vote; False if there is none."""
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
        trust, status, me = self._node.catalog.trust, self._engine.member_status, self._peers.me
        epoch = status.epoch
        nodes = {nid: (peer.key, peer.name) for nid, peer in epoch.members.items()}
        nodes |= {hello.nid: (hello.key, hello.name) for hello in self._peers.present}
        nodes[me.nid] = self._keys.key_hash, me.name
        known = {b"", *trust.dismissed, *(key for key, node in trust.admitted.items() if node.nid)}
        commands: list[Command] = [
            AdmitNode(key, name, nid) for nid, (key, name) in nodes.items() if key not in known
        ]
        if status.released:  # until then, new members may need the log of removed ones
            for nid in epoch.sources.keys() - epoch.members.keys():
                key = trust.key_of(nid, epoch.sources)
                if key and key not in trust.dismissed:
                    commands.append(DismissNode(key, epoch.sources[nid].name, epoch.number))
        return commands

    def admitted_by(self, nid: int) -> str:
        """How a node has come into the cluster, for people."""
        found = [each for each in self._node.catalog.trust.admitted.values() if each.nid == nid]
        return "" if not found else "invite" if found[0].is_invited else "secret"

    async def _commit(self, principal: Principal, commands: list[Command]) -> None:
        for outcome in (await write_for(self._node, principal, commands)).outcomes:
            unwrap(outcome)
