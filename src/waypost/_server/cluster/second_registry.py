"""Keep the replacement of a lost machine from serving a second, empty registry.

The first node of a cluster is started without ``--join`` or ``--cluster``, so the same command on
an empty disk creates a new registry. The members of the old cluster therefore send a ``Claim`` to
the address of each member that they cannot reach. A node that accepts the claim records it in its
identity file and exits.

The new node lacks the cluster secret, so it usually cannot verify a claim. It accepts an unverified
claim only while it has nothing to lose (see ``ClaimGuard``). A claim never adds a node to a
cluster, and never deletes data.
"""

import asyncio
import contextlib
import ssl
from collections.abc import Callable
from typing import Any, Final

import msgspec

from waypost._base.protocol.native.frames import encode_frame
from waypost._base.protocol.problems import NodeProblem
from waypost._consensus.storage.disk import Disk
from waypost._server.cluster.bootstrap import StartupConnection
from waypost._server.cluster.data_directory import DirectoryIdentity, read_identity, write_identity
from waypost._server.pki.node_keys import NodeKeys, peer_credentials
from waypost._server.registry.node import Node
from waypost._server.transport import peer_frames
from waypost._server.transport.peer_frames import CLAIM, Claim
from waypost._server.transport.peer_link import CONNECT_S, connect_to_peer
from waypost._server.transport.port import NativePort
from waypost.errors import Invalid, Unavailable

# The interval between claims. It is short, because a new registry waits for one interval.
CLAIM_EVERY_S: Final = 0.5

# How long a new registry waits for a claim before it serves clients. The wait covers a connection
# attempt that began while the machine was down, and the next attempt.
LISTEN_S: Final = CONNECT_S + 2 * CLAIM_EVERY_S

# How long a new open registry accepts claims although it contains data. Providers register with an
# open registry automatically, so data does not prove that an operator meant to create it. Ten
# minutes are enough for the other members to reboot.
YOUNG_NS: Final = 600_000_000_000

# How long an ignored claim is reported. It spans several claims, so the report has no gaps.
REPORT_NS: Final = 5_000_000_000


async def send_claim(address: str, claim: Claim, keys: NodeKeys) -> None:
    """Send a claim over TLS if the node at ``address`` has the secret, or else in plaintext."""
    frame = encode_frame(CLAIM, 0, peer_frames.encode(claim))

    async def send(options: dict[str, Any]) -> None:
        transport = await connect_to_peer(asyncio.Protocol(), address, options)
        transport.write(frame)
        transport.close()

    with contextlib.suppress(OSError, ValueError):
        try:
            await send(keys.tls.dial_arguments)
        except ssl.SSLError, ConnectionResetError:
            await send({})


def claimed_error(identity: DirectoryIdentity, data_dir: str) -> Invalid:
    name = identity.node
    return Invalid(
        f"The node at {identity.claimed_by} belongs to an existing cluster that expects its member "
        f"{name!r} at this address, but {data_dir} contains a new, separate registry. Empty "
        f"{data_dir}, and start this node with --join and a fresh invite from 'waypost cluster "
        f"invite {name}'. To create a separate registry instead, empty the directory and pass "
        f"--cluster {name}=HOST:PORT.",
        field="cluster",
    )


class ClaimGuard:
    """Decides whether a node that created its own registry accepts a claim and exits.

    The registry must have been created without ``--cluster`` or a restore, and must never have had
    another node. Unless the sender proves that it has this node's secret, the registry must also be
    empty, or be an open registry that is younger than ``YOUNG_NS``.
    """

    def __init__(
        self, identity: DirectoryIdentity, disk: Disk, data_dir: str, *, is_new: bool
    ) -> None:
        """Create the guard. ``is_new`` is True if this process created the data directory."""
        self._identity = identity
        self._disk = disk
        self._data_dir = data_dir
        self._is_new = is_new

        # The time and the sender of the latest claim that was not accepted.
        self._ignored: tuple[int, str] | None = None

    async def listen(self, port: NativePort) -> None:
        """Reject all requests for ``LISTEN_S``, and raise ``Invalid`` if a claim arrives."""
        senders: asyncio.Queue[str] = asyncio.Queue(1)

        def respond(transport: asyncio.BaseTransport, kind: int, body: bytes) -> bytes:
            if kind == CLAIM and self._is_for_this_node(body) and senders.empty():
                senders.put_nowait(_sender(transport))
            raise Unavailable("The node is starting. Try again in a moment.")

        port.set_protocol_factory(lambda: StartupConnection(respond))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LISTEN_S):
                raise self._accept(await senders.get())

    def watch(
        self, node: Node, on_fatal: Callable[[BaseException], None]
    ) -> Callable[[asyncio.BaseTransport, bytes], None]:
        """Return the handler for the claims that a running node receives."""

        def handle(transport: asyncio.BaseTransport, body: bytes) -> None:
            if (
                self._identity.claimed_by
                or not self._is_for_this_node(body)
                or _has_had_peers(node)
            ):
                return

            proof = peer_credentials(transport).fingerprint
            if (proof and proof == node.fingerprint) or self._is_expendable(node):
                error = self._accept(_sender(transport))
                node.ended(error)
                on_fatal(error)
            else:
                self._ignored = node.clock(), _sender(transport)

        node.problems.add(lambda: self._problems(node.clock()))
        return handle

    def _is_for_this_node(self, body: bytes) -> bool:
        claim = peer_frames.decode_claim(body)
        return claim.name == self._identity.node and claim.cluster != self._identity.cluster

    def _is_expendable(self, node: Node) -> bool:
        """Return True if the registry is empty or new enough to accept an unverified claim."""
        catalog = node.catalog
        is_young = self._is_new and node.clock() - node.startup.started_ns < YOUNG_NS
        is_used = catalog.identities.by_name or len(catalog.services) or len(catalog.keys)
        return not is_used or (is_young and catalog.mode == "open")

    def _accept(self, sender: str) -> Invalid:
        """Record a claim in the identity file, and return the error that stops the node."""
        self._identity = msgspec.structs.replace(self._identity, claimed_by=sender)
        # If the disk fails, the node still stops. It then gets another claim after a restart.
        with contextlib.suppress(OSError):
            stored = read_identity(self._disk, self._data_dir) or self._identity
            write_identity(self._disk, msgspec.structs.replace(stored, claimed_by=sender))
        return claimed_error(self._identity, self._data_dir)

    def _problems(self, now_ns: int) -> list[NodeProblem]:
        if self._ignored is None:
            return []
        at_ns, sender = self._ignored
        if now_ns - at_ns > REPORT_NS:
            return []

        message = (
            f"A node at {sender} claims that this node is a member of another cluster. "
            "If this machine replaces a lost member, empty its data directory and start it with "
            "--join and a fresh invite. Otherwise, remove that member from the other cluster."
        )
        return [NodeProblem("MemberDown", "warning", message, "second registry")]


def is_implicit(identity: DirectoryIdentity) -> bool:
    """Return True if the node created its registry without ``--cluster`` or a restore."""
    epoch = identity.epoch
    # Only a node that created a cluster has an initial version. A restore or a join leaves it at 0.
    if epoch is None or not identity.initial_version:
        return False
    # --cluster gives every member an address. Without the option, the only member has none.
    return not any(peer.address for peer in epoch.members.values())


def _has_had_peers(node: Node) -> bool:
    """Return True if the node has left its first epoch, or if a peer is connected now."""
    return node.engine.status.epoch > 1 or bool(node.peers.builds())


def _sender(transport: asyncio.BaseTransport) -> str:
    peer = transport.get_extra_info("peername")
    return str(peer[0]) if peer else "an unknown address"
