"""Send a new cluster secret to the other nodes before the cluster starts to use it.

The nodes authenticate each other with the cluster secret. To *stage* a secret is to store it on a
node without using it yet. Once the nodes have staged it, ``ClusterSecurity`` activates it with a
log entry. That entry contains only the secret's *fingerprint*, which does not reveal the secret.
"""

import msgspec

from waypost._server.cluster.peer_calls import STAGE, PeerCalls
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.pki.cluster_secret import ClusterSecret
from waypost._server.registry.node import Node
from waypost._server.transport.peer_frames import encode
from waypost._server.transport.peers import Peers
from waypost.errors import Rejected, Unavailable

_decode_texts = msgspec.msgpack.Decoder(list[str]).decode


class SecretStaging:
    """Sends ``STAGE`` requests to the peers, and answers theirs."""

    def __init__(self, node: Node, engine: MemberEngine, peers: Peers, calls: PeerCalls) -> None:
        self._node = node
        self._secrets = node.keys
        self._engine = engine
        self._peers = peers
        self._calls = calls
        calls.serve(STAGE, self._handle_stage)

    async def stage(self, secret: ClusterSecret, nodes: dict[int, str]) -> None:
        """Stage a secret on this node and on ``nodes``, which has the peers' names by id."""
        await self._secrets.stage(secret)
        for nid, name in nodes.items():
            await self._call_stage(nid, name, [secret.fingerprint, secret.text])

    async def peer_has_secret(self, nid: int, name: str, secret: ClusterSecret) -> bool:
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
