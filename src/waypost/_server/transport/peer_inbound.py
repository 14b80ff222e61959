"""The incoming connections from other cluster members, on which a node receives frames.

In a cluster without a secret, any program can connect as a peer and start to send a huge frame. If
the incomplete frames of all peers exceed ``UNFINISHED_BYTES_MAX``, the unexpected peer with the
most buffered data is therefore disconnected.
"""

import asyncio
import logging
from collections.abc import Callable
from collections.abc import Set as AbstractSet
from typing import Final, Protocol

from waypost._base.decoding import UNDECODABLE
from waypost._base.protocol.native.frames import FrameReader
from waypost._server.pki.node_keys import PeerCredentials
from waypost._server.transport import peer_frames
from waypost._server.transport.peer_frames import PEER_BYTES_MAX, PeerHello
from waypost.errors import ProtocolViolation

log = logging.getLogger("waypost.cluster")

# The maximum total size of the partially received frames from all peers. Above this limit, peers
# that are not known members are disconnected. A new member may send data before this node learns
# about the membership change, so the limit is twice as high as such a member needs.
UNFINISHED_BYTES_MAX: Final = 32 << 20

# How long an old connection stays open after the cluster secret changes. This leaves time for one
# attempt to connect with the new secret.
REPLACE_S: Final = 1.0

# The number of disconnected peers to remember. A node can have a new name after every start.
DEPARTED_MAX: Final = 1_024


class FrameListener(Protocol):
    """The receiver of the frames from all peers."""

    def on_peer_frames(self, src: int, frames: list[tuple[int, int, bytes]]) -> None:
        """Handle a batch of frames from the node id ``src``, in order of arrival."""
        ...


class InboundPeers:
    """The incoming connections of all peers, and the time at which each peer last sent a frame."""

    def __init__(
        self,
        listener: FrameListener,
        clock: Callable[[], int],
        *,
        is_expected: Callable[[int], bool],
        on_left: Callable[[int], None],
    ) -> None:
        """Start without any connection.

        Args:
            listener: Receives the frames.
            clock: Returns the monotonic time in nanoseconds.
            is_expected: Returns whether a node id belongs to a known member.
            on_left: Receives the node id of a peer whose current connection has closed.
        """
        self._listener = listener
        self._clock = clock
        self._is_expected = is_expected
        self._on_left = on_left
        self._loop = asyncio.get_running_loop()

        # The latest connection of each connected peer, by node id.
        self.current: dict[int, InboundConnection] = {}

        # The earlier connections of peers that have reconnected with other credentials.
        self._replaced: set[InboundConnection] = set()
        self.last_contact_ns: dict[int, int] = {}  # The time of each peer's last frame, by node id.
        # The time of the last frame on each peer's latest closed connection, by name.
        self.departed_ns: dict[str, int] = {}
        self._unfinished_bytes = 0

    def open_connections(self) -> list[InboundConnection]:
        """Return the current connections, and the replaced ones that are still open."""
        return [*self.current.values(), *self._replaced]

    def add(
        self, hello: PeerHello, credentials: PeerCredentials, transport: asyncio.Transport
    ) -> None:
        """Start to receive on an accepted connection, which replaces the peer's previous one."""
        previous = self.current.pop(hello.nid, None)
        if previous is not None and previous.credentials != credentials:
            # Keep the old connection open briefly, because frames may still be in transit on it.
            self._replaced.add(previous)
            self._loop.call_later(REPLACE_S, previous.abort)
        elif previous is not None:
            previous.abort()

        connection = InboundConnection(self, hello, credentials, transport)
        self.current[hello.nid] = connection
        self.last_contact_ns[hello.nid] = self._clock()
        transport.set_protocol(connection)

    def forget_disconnected(self, except_for: AbstractSet[int]) -> None:
        """Forget the last contact with the disconnected peers, except for the given node ids."""
        # A diskless node has a new id after every start, so old ids would accumulate.
        for nid in self.last_contact_ns.keys() - except_for - self.current.keys():
            del self.last_contact_ns[nid]

    # Callbacks from the connections

    def on_frames(
        self, connection: InboundConnection, frames: list[tuple[int, int, bytes]]
    ) -> None:
        """Update the peer's last contact time, and pass on the frames, except for a lone ping."""
        self.last_contact_ns[connection.hello.nid] = self._clock()
        if len(frames) == 1:
            kind, _, _ = frames[0]
            if kind == peer_frames.PEER_PING:
                return
        self._listener.on_peer_frames(connection.hello.nid, frames)

    def add_unfinished_bytes(self, change: int) -> None:
        """Update the total size of the partially received frames, and enforce its limit."""
        self._unfinished_bytes += change
        if self._unfinished_bytes > UNFINISHED_BYTES_MAX:
            unexpected = [
                connection for nid, connection in self.current.items() if not self._is_expected(nid)
            ]
            if unexpected:
                largest = max(unexpected, key=lambda connection: connection.unfinished_bytes)
                largest.abort()

    def remove(self, connection: InboundConnection) -> None:
        nid = connection.hello.nid
        self._replaced.discard(connection)
        if self.current.get(nid) is connection:
            del self.current[nid]
            self._record_departure(connection.hello)
            self._on_left(nid)

    def _record_departure(self, hello: PeerHello) -> None:
        # Reinsert the name at the end, so that the first entry is always the oldest.
        self.departed_ns.pop(hello.name, None)
        self.departed_ns[hello.name] = self.last_contact_ns[hello.nid]
        if len(self.departed_ns) > DEPARTED_MAX:
            oldest_name = next(iter(self.departed_ns))
            del self.departed_ns[oldest_name]


class InboundConnection(asyncio.Protocol):
    """An incoming, receive-only connection from a peer."""

    def __init__(
        self,
        peers: InboundPeers,
        hello: PeerHello,
        credentials: PeerCredentials,
        transport: asyncio.Transport,
    ) -> None:
        self.hello = hello
        self.credentials = credentials
        self._peers = peers
        self._transport = transport
        self._reader = FrameReader(PEER_BYTES_MAX)
        self.unfinished_bytes = 0  # The size of the frame that has been received only in part.

    def data_received(self, data: bytes) -> None:
        try:
            frames = self._reader.feed(data)
            if self._reader.unfinished_bytes != self.unfinished_bytes:
                self._set_unfinished_bytes(self._reader.unfinished_bytes)
            if frames:
                self._peers.on_frames(self, frames)
        except (ProtocolViolation, *UNDECODABLE) as error:
            log.error("Peer %s violated the protocol: %s", self.hello.name, error)
            self._transport.abort()

    def _set_unfinished_bytes(self, count: int) -> None:
        change = count - self.unfinished_bytes
        self.unfinished_bytes = count
        self._peers.add_unfinished_bytes(change)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self._set_unfinished_bytes(0)
        self._peers.remove(self)

    def abort(self) -> None:
        self._transport.abort()
