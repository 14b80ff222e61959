"""Send and receive the peer frames that carry the log: consensus messages, writes and snapshots.

Only nodes with a data directory exchange these frames. A diskless node reads and writes etcd.
"""

from collections.abc import Callable
from typing import Final

from waypost._consensus.epochs.peer_messages import PeerMessage, decode_message, encode_message
from waypost._consensus.storage.snapshots import SnapshotStore
from waypost._server.cluster.snapshot_transfer import SnapshotReceiver, SnapshotSender
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.registry.node import Node
from waypost._server.transport.peer_frames import (
    FORWARD,
    FORWARD_FAILED,
    FORWARDED,
    MEMBER,
    STREAM_BEGIN,
    STREAM_CHUNK,
    STREAM_DONE,
    STREAM_END,
    STREAM_WANT,
)
from waypost._server.transport.peers import Peers

_FORWARDING: Final = (FORWARD, FORWARDED, FORWARD_FAILED)
_TO_SENDER: Final = (STREAM_WANT, STREAM_DONE)
_TO_RECEIVER: Final = (STREAM_BEGIN, STREAM_CHUNK, STREAM_END)
LOG_FRAMES: Final = frozenset((MEMBER, *_FORWARDING, *_TO_SENDER, *_TO_RECEIVER))


class LogReplication:
    """Connects one node's copy of the log to the copies on its peers. Implements ``LogPeers``."""

    def __init__(
        self,
        node: Node,
        engine: MemberEngine,
        snapshots: SnapshotStore,
        peers: Peers,
        name_of: Callable[[int], str],
    ) -> None:
        self._writes = node.writes
        self._engine = engine
        self._peers = peers
        self._sender = SnapshotSender(
            snapshots, peers.send, engine.snapshot_sent, engine.snapshot_damaged, name_of
        )
        self._receiver = SnapshotReceiver(
            snapshots,
            peers.send,
            engine.snapshot_staged,
            name_of,
            is_allowed=lambda: not engine.is_taking_snapshot,
        )
        node.problems.watch(self._receiver.task, "snapshot receiver")
        engine.attach(self)

    def send(self, messages: tuple[tuple[int, PeerMessage], ...]) -> None:
        """Send consensus messages to peers. Messages that cannot be sent now are dropped."""
        send = self._peers.send
        for nid, message in messages:
            send(nid, MEMBER, encode_message(message))
        self._peers.flush()

    def send_snapshot(self, nid: int, index: int) -> None:
        self._sender.begin(nid, index, self._engine.member_status.epoch)

    @property
    def is_receiving_snapshot(self) -> bool:
        return self._receiver.is_busy

    def take(self, src: int, frames: list[tuple[int, int, bytes]]) -> None:
        """Handle a batch of frames, passing all consensus messages to the engine in one call."""
        messages: list[PeerMessage] = []
        for kind, _, body in frames:
            if kind == MEMBER:
                messages.append(decode_message(body))
            elif kind in _FORWARDING:
                self._writes.on_peer_frame(src, kind, body)
            elif kind in _TO_SENDER:
                self._sender.take(src, kind, body)
            else:
                self._receiver.take(src, kind, body)
        if messages:
            self._engine.receive(src, messages)

    def lost(self, nid: int) -> None:
        self._sender.lost(nid)

    async def close(self) -> None:
        await self._sender.close()
        await self._receiver.close()
