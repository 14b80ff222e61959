"""Manage the connections between cluster members, with one connection per direction and peer.

A node sends on its outgoing connections (*links*) and receives on its incoming connections, so
neither direction blocks the other. A link reconnects automatically with backoff and jitter, or
immediately when the peer connects to this node. All frames sent in one event loop iteration are
combined into one transport write.

``UNSENT_BYTES_MAX`` limits the data buffered for a slow or dead peer. Further messages are dropped,
and the higher-level protocols retransmit them. If two running processes have the same node id, only
one is accepted. Nodes from another cluster or lineage are rejected.

In a cluster with a secret, no data from a peer is decoded until the peer has authenticated. When
the secret changes, the new link is established before the old link is closed, so no frames are
lost.

In an open cluster, any program can connect as a peer. If the incomplete frames of all peers exceed
``UNFINISHED_BYTES_MAX``, the unexpected peer with the most buffered data is disconnected.

This module does not interpret the contents of the frames.
"""

import asyncio
import contextlib
import errno
import logging
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final, Protocol, cast

import msgspec

from waypost._client.link.backoff import Backoff
from waypost._net.host_names import connect_to_any, server_names
from waypost._net.host_port import split_host_port
from waypost._protocol.native import wire
from waypost._protocol.native.frames import FrameReader, encode_frame
from waypost._server.pki.node_keys import (
    NodeKeys,
    PeerCredentials,
    peer_credentials,
    require_secret,
)
from waypost._server.runtime.wakeups import wakeups
from waypost._server.transport import peer_frames
from waypost._server.transport.peer_frames import (
    PEER_BYTES_MAX,
    PEER_HELLO,
    PEER_WELCOME,
    PeerHello,
)
from waypost.errors import Invalid, ProtocolViolation, WaypostError, with_cause
from waypost.model._limits import REQUEST_BYTES_MAX

log = logging.getLogger("waypost.cluster")

PING_S: Final = 0.25
"""The interval between pings on an idle connection.

The interval is much shorter than ``DEAD_S``, so a few delayed pings do not cause a disconnect.
"""

WANTS: Final = "wants"
"""The field of the error for a connection that was meant for another node."""

DEAD_S: Final = 3.0
"""How long a peer may be silent before its incoming and outgoing connections are reset.

The timeout is long enough to tolerate short process or network pauses.
"""
UNSENT_BYTES_MAX: Final = 8 << 20
"""The maximum size of the send buffer for each peer.

The limit bounds the memory used for messages to a slow or unresponsive peer.
"""
SMALL_BYTES: Final = 4 << 10
"""The maximum size of a message that counts as small.

Small messages are still accepted until the send buffer reaches twice ``UNSENT_BYTES_MAX``. A
backlog of large messages therefore does not cause heartbeats to be dropped.
"""
UNFINISHED_BYTES_MAX: Final = 32 << 20
"""The maximum total size of the partially received frames from all peers.

Above this limit, peers that are not known members are disconnected. A new member may send data
before this node learns about the membership change, so the limit is twice as high as such a member
needs.
"""
CONNECT_S: Final = 1.0
"""The timeout for connecting to a peer's IP address, and again for the peer's handshake response.

Neither step takes more than two round trips, so a short timeout is enough.
"""
RECONNECT: Final = Backoff(base_ms=20, cap_ms=500)
"""The backoff between attempts to reconnect to a peer.

The first delay is short so that a brief network interruption does not trigger an election. The cap
ensures that a peer is reconnected soon after it recovers.
"""
STABLE_S: Final = 1.0
"""How long a connection must stay open to count as stable.

If a stable connection closes, it is reopened immediately. Other connections are reopened with
backoff, to avoid a busy loop.
"""
REPLACE_S: Final = 1.0
"""How long an old connection stays open after the cluster secret changes.

This leaves time for one attempt to connect with the new secret.
"""
DEPARTED_MAX: Final = 1_024
"""The number of disconnected peers to remember. A node can have a new name after every start."""
_REFUSALS_MAX: Final = 16
"""The number of recent reasons for rejecting a peer that are not logged again.

Rejected peers keep retrying, and the limit covers all members of another cluster.
"""


class PeerListener(Protocol):
    """The callbacks for events on peer connections."""

    @property
    def takes_plain(self) -> bool:
        """True if this node accepts plaintext peers, which do not have the cluster secret."""
        ...

    def validate_peer(self, nid: int, key: bytes) -> None:
        """Raise ``Invalid`` unless ``key`` is an accepted public key for the node ``nid``."""
        ...

    def on_peer_frames(self, src: int, frames: list[tuple[int, int, bytes]]) -> None:
        """Handle a batch of frames from a peer, in order of arrival."""
        ...

    def peer_came(self, src: int) -> None:
        """Handle a peer becoming reachable."""
        ...

    def peer_left(self, src: int) -> None:
        """Handle the loss of the incoming connection from a peer. The peer may be down."""
        ...

    def peer_gone(self, src: int) -> None:
        """Handle a peer that refuses connections, which indicates that its process has exited."""
        ...

    def peer_out_of_reach(self, src: int) -> None:
        """Handle the loss of the outgoing connection to a peer.

        Recently sent frames may not have been delivered.
        """
        ...


class Peers:
    """All connections between this node and its peers.

    Peers are identified by their node id (``nid``). A *plain* peer connects without TLS, so its
    credentials have no key. A *fingerprint* identifies the cluster secret that a connection uses.

    Attributes:
        _wanted: The addresses of the expected peers, as set by ``want``.
        _links: The current outgoing connection to each peer.
        _successors: The links with a new secret that will replace those in ``_links``. That happens
            when the successor is up, or after ``REPLACE_S``.
        _inbound: The current incoming connection from each peer.
        _replaced: Earlier incoming connections, which stay open for up to ``REPLACE_S`` after their
            peer has connected with other credentials.
        _refused: The recent reasons for rejecting a peer, which are not logged again.
    """

    def __init__(
        self,
        me: PeerHello,
        listener: PeerListener,
        *,
        clock: Callable[[], int],
        random: Callable[[], float],
        keys: NodeKeys | None = None,
    ) -> None:
        self.me = me
        self.keys = keys or NodeKeys("", "")
        self.removal = ""
        """The error with which a peer reported this node's removal from the cluster, or "" if none.
        """

        self._successors: dict[int, PeerLink] = {}
        self._replaced: set[_Inbound] = set()
        self._listener = listener
        self._clock = clock
        self._random = random
        self._links: dict[int, PeerLink] = {}
        self._inbound: dict[int, _Inbound] = {}
        self._last_contact_ns: dict[int, int] = {}
        self.departed_ns: dict[str, int] = {}
        """The time of the last frame on each peer's latest closed connection, by name."""

        self._wanted: dict[int, str] = {}
        self._unfinished_bytes = 0
        self._refused: deque[str] = deque(maxlen=_REFUSALS_MAX)
        self._loop = asyncio.get_running_loop()
        self._is_closing = False
        wakeups().call_within(PING_S, self._on_timer)

    # Connection management

    def want(self, peers: dict[int, str]) -> None:
        """Set the expected peers, as a mapping from node id to address.

        Outgoing connections are maintained to these peers and to any peer that connects to this
        node. All other outgoing connections are closed.
        """
        if peers == self._wanted:
            return

        self._wanted = dict(peers)
        # A diskless node has a new id after every start, so old ids would accumulate.
        for nid in self._last_contact_ns.keys() - peers.keys() - self._inbound.keys():
            del self._last_contact_ns[nid]
        self._update_links()

    def _update_links(self) -> None:
        """Keep exactly one link to each peer that is expected or connected to this node."""
        # Prefer the address that a peer sent in its handshake, because it is more recent than the
        # address in the cluster configuration.
        announced = {hello.nid: hello.address for hello in self.present if hello.address}
        addresses = self._wanted | announced
        addresses.pop(self.me.nid, None)
        # Skip stale entries for nodes that previously used this node's address.
        addresses = {
            nid: address for nid, address in addresses.items() if address != self.me.address
        }

        for nid, link in list(self._links.items()):
            if addresses.get(nid) != link.address:
                self._links.pop(nid).close()
        for nid, address in addresses.items():
            if address and nid not in self._links and not self._is_closing:
                self._links[nid] = PeerLink(self, nid, address)

    def reconsider(self) -> None:
        """Disconnect untrusted peers, and replace connections that use an old cluster secret."""
        for inbound in (*self._inbound.values(), *self._replaced):
            if not self._is_trusted(inbound.hello.nid, inbound.credentials):
                inbound.abort()
            elif self._is_outdated(inbound.credentials):
                is_expected = inbound.hello.nid in self._wanted
                self._loop.call_later(REPLACE_S if is_expected else 0, inbound.abort)

        for nid, link in self._links.items():
            if link.is_up and not self._is_trusted(nid, link.credentials):
                link.abort()
            elif link.is_up and self._is_outdated(link.credentials) and nid not in self._successors:
                self._successors[nid] = PeerLink(self, nid, link.address)
                self._loop.call_later(REPLACE_S, self._replace_link, self._successors[nid])

    def is_verified(self, nid: int) -> bool:
        """Return True if the peer is connected and trusted, and uses the current cluster secret.

        In a cluster without a secret, the peer must not use a secret either.
        """
        inbound = self._inbound.get(nid)
        if inbound is None or inbound.credentials.fingerprint != self.keys.fingerprint:
            return False
        return self._is_trusted(nid, inbound.credentials)

    def _is_outdated(self, credentials: PeerCredentials) -> bool:
        """Return True if a peer lacks the current secret and is not an accepted plain peer."""
        is_excused = self._listener.takes_plain and not credentials.key
        return credentials.fingerprint != self.keys.fingerprint and not is_excused

    def _is_trusted(self, nid: int, credentials: PeerCredentials) -> bool:
        """Return False if a peer has presented a key that is not accepted for its node id."""
        try:
            if credentials.key:
                self._listener.validate_peer(nid, credentials.key)
        except Invalid:
            return False
        return True

    def _replace_link(self, successor: "PeerLink") -> None:
        """Make a successor its peer's current link. Do nothing for any other link."""
        if self._successors.get(successor.nid) is not successor:
            return

        del self._successors[successor.nid]
        old_link = self._links.get(successor.nid)
        self._links[successor.nid] = successor
        if old_link is not None:
            old_link.flush()
            old_link.close()
        self._update_links()

    def dial_options(self, nid: int) -> dict[str, Any]:
        """Return the options for connecting to a peer.

        TLS is used unless plaintext peers are allowed and this peer connected in plaintext.
        """
        inbound = self._inbound.get(nid)
        is_plain = (
            self._listener.takes_plain and inbound is not None and not inbound.credentials.key
        )
        return {} if is_plain else self.keys.tls.dial_arguments

    def last_contact_ns(self, nid: int) -> int:
        """Return the local time of the last frame from a peer, or 0 if there has been none."""
        return self._last_contact_ns.get(nid, 0)

    def hello_of(self, nid: int) -> PeerHello | None:
        """Return the handshake message of a peer, or None if the peer is not connected."""
        inbound = self._inbound.get(nid)
        return None if inbound is None else inbound.hello

    @property
    def present(self) -> Iterable[PeerHello]:
        """The handshake messages of the peers that are connected to this node."""
        return [inbound.hello for inbound in self._inbound.values()]

    def is_up(self, nid: int) -> bool:
        """Return True if the outgoing connection to a peer is established."""
        link = self._links.get(nid)
        return link is not None and link.is_up

    # Sending

    def send(self, nid: int, kind: int, body: bytes) -> bool:
        """Send a frame. Return False if the peer is disconnected or its send buffer is full."""
        link = self._links.get(nid)
        return link is not None and link.send(kind, body)

    def flush(self) -> None:
        """Write all queued frames now instead of at the end of the event loop iteration."""
        for link in self._links.values():
            link.flush()

    # Accepting connections

    def accept(self, transport: asyncio.Transport, body: bytes) -> None:
        """Accept or reject a connection whose first frame is ``PEER_HELLO``."""
        try:
            credentials = peer_credentials(transport)
            # If the peer already uses the new cluster secret, the rotation has been committed, so
            # switch to the new secret now. Waiting for the rotation's log entry could take forever,
            # because the other nodes may already reject connections that use the old secret.
            self.keys.use_staged(credentials.fingerprint)
            self.require_secret(credentials)
            hello = msgspec.structs.replace(
                peer_frames.decode_peer_hello(body), key=credentials.key
            )
            self._listener.validate_peer(hello.nid, credentials.key)
            self._check(hello)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            _refuse(
                transport,
                Invalid(with_cause("The peer's hello message is malformed", error), field="hello"),
            )
            return
        except WaypostError as error:
            # It is normal for a peer to look for the node that had this address before.
            is_usual = getattr(error, "field", "") == WANTS
            if not is_usual and error.message not in self._refused:
                self._refused.append(error.message)
                log.error("Rejected a peer connection. %s", error.message)
            _refuse(transport, error)
            return

        self._welcome(hello, credentials, transport)

    def _welcome(
        self, hello: PeerHello, credentials: PeerCredentials, transport: asyncio.Transport
    ) -> None:
        """Start to receive from an accepted peer, and connect back to it."""
        previous = self._inbound.pop(hello.nid, None)
        if previous is not None and previous.credentials != credentials:
            # Keep the old connection open briefly, because frames may still be in transit on it.
            self._replaced.add(previous)
            self._loop.call_later(REPLACE_S, previous.abort)
        elif previous is not None:
            previous.abort()

        inbound = _Inbound(self, hello, credentials, transport)
        self._inbound[hello.nid] = inbound
        self._last_contact_ns[hello.nid] = self._clock()
        transport.set_protocol(inbound)
        transport.write(encode_frame(PEER_WELCOME, 0, peer_frames.encode(self.me)))

        self._update_links()
        link = self._links.get(hello.nid)
        if link is not None:
            link.connect_now()

    def require_secret(self, credentials: PeerCredentials) -> None:
        """Raise ``Invalid`` if the peer must authenticate with the current secret but did not."""
        if self._is_outdated(credentials):
            require_secret(credentials, self.keys.fingerprint)

    def require_peer(self, nid: int, credentials: PeerCredentials) -> None:
        """Raise ``Invalid`` unless the credentials are acceptable for the node ``nid``."""
        self.require_secret(credentials)
        self._listener.validate_peer(nid, credentials.key)

    def refused(self, error: Invalid) -> None:
        """Handle a peer's rejection of the handshake.

        If the peer reports that this node was removed or has the wrong key, record and log that.
        """
        if error.field in ("removed", "key") and not self.removal:
            wrong_key = "The other members do not accept this node's key (keys/node.pem)."
            self.removal = wrong_key if error.field == "key" else error.message
            log.error("%s Stop this node and erase its data directory.", self.removal)

    def _check(self, hello: PeerHello) -> None:
        """Reject a peer of another cluster, a misdirected connection, or a duplicate node id."""
        who = f"Peer {hello.name!r} at {hello.address or 'an unknown address'}"
        if hello.cluster != self.me.cluster or hello.lineage != self.me.lineage:
            raise Invalid(
                f"{who} belongs to cluster {hello.cluster} (lineage {hello.lineage:x}), but this "
                f"is cluster {self.me.cluster} (lineage {self.me.lineage:x}). Check the "
                "addresses, or empty the peer's data directory so that it can join.",
                field="cluster",
            )

        if hello.wants not in (0, self.me.nid):  # 0 means that the peer names no node.
            # The peer meant to connect to a different node. Reject the connection, because
            # accepting it would replace the peer's existing connection to this node.
            raise Invalid(
                f"{who} tried to reach node {hello.wants:08x}, but this address now belongs to "
                f"node {self.me.name!r} ({self.me.nid:08x}).",
                field=WANTS,
            )

        previous = self._inbound.get(hello.nid)
        # Another nonce means another process. The previous one counts as alive if it has sent a
        # frame within two ping intervals. Otherwise, the peer has merely restarted.
        is_other_process_alive = (
            previous is not None
            and previous.hello.nonce != hello.nonce
            and self._clock() - self._last_contact_ns[hello.nid] < 2 * PING_S * 1e9
        )
        if hello.nid == self.me.nid or is_other_process_alive:
            raise Invalid(
                f"{who} has the same node id ({hello.nid:08x}) as another running process, "
                "possibly because a data directory was copied. Stop one of the two and empty its "
                "data directory.",
                field="nid",
            )

    # Callbacks from the connections

    def on_frames(self, inbound: "_Inbound", frames: list[tuple[int, int, bytes]]) -> None:
        """Update the peer's last contact time, and pass the received frames to the listener."""
        self._last_contact_ns[inbound.hello.nid] = self._clock()
        if len(frames) == 1:
            kind, _, _ = frames[0]
            if kind == peer_frames.PEER_PING:
                return
        self._listener.on_peer_frames(inbound.hello.nid, frames)

    def keeps_unfinished(self, more: int) -> None:
        """Add ``more`` to the total size of the partially received frames.

        If the total exceeds ``UNFINISHED_BYTES_MAX``, disconnect the unknown peer with the most
        buffered data.
        """
        self._unfinished_bytes += more
        if self._unfinished_bytes > UNFINISHED_BYTES_MAX:
            unexpected = [
                inbound for nid, inbound in self._inbound.items() if nid not in self._wanted
            ]
            if unexpected:
                max(unexpected, key=lambda inbound: inbound.unfinished_bytes).abort()

    def left(self, inbound: "_Inbound") -> None:
        """Handle the loss of an incoming connection."""
        nid = inbound.hello.nid
        self._replaced.discard(inbound)
        if self._inbound.get(nid) is inbound:
            del self._inbound[nid]
            # Reinsert the name at the end, so that the first entry is always the oldest.
            self.departed_ns.pop(inbound.hello.name, None)
            self.departed_ns[inbound.hello.name] = self._last_contact_ns[nid]
            if len(self.departed_ns) > DEPARTED_MAX:
                del self.departed_ns[next(iter(self.departed_ns))]

            if not self._is_closing:
                if nid not in self._wanted:
                    # The peer is not a known member, so close the outgoing connection too. The peer
                    # sends its address again if it reconnects.
                    self._update_links()
                self._listener.peer_left(nid)

    def link_up(self, link: "PeerLink") -> None:
        if not self._is_closing:
            self._replace_link(link)
            self._listener.peer_came(link.nid)

    def link_down(self, link: "PeerLink") -> None:
        if self._links.get(link.nid) is link:
            self._listener.peer_out_of_reach(link.nid)

    def link_refused(self, link: "PeerLink") -> None:
        """Notify the listener that the peer's address refuses connections."""
        if self._links.get(link.nid) is link:
            self._listener.peer_gone(link.nid)

    def random(self) -> float:
        """Return a random number for backoff jitter."""
        return self._random()

    def _on_timer(self) -> None:
        """Ping the idle links, and reset the connections of peers that have been silent."""
        now = self._clock()
        for link in self._links.values():
            link.ping()
        for nid, inbound in self._inbound.items():
            if now - self._last_contact_ns[nid] > DEAD_S * 1e9:
                inbound.abort()
                if nid in self._links:
                    self._links[nid].abort()

        wakeups().call_within(PING_S, self._on_timer)

    async def close(self) -> None:
        """Flush the queued frames and close all connections."""
        self._is_closing = True
        wakeups().cancel(self._on_timer)

        links = [*self._links.values(), *self._successors.values()]
        self._links = {}
        self._successors = {}

        for link in links:
            link.flush()
            link.close()
        for inbound in (*self._inbound.values(), *self._replaced):
            inbound.abort()
        await asyncio.gather(*(link.task for link in links), return_exceptions=True)


class PeerLink(asyncio.Protocol):
    """An outgoing, send-only connection to one peer that reconnects automatically.

    Attributes:
        is_up: Whether the handshake has succeeded and the connection is still open.
        _outbox: The frames for the next ``flush``.
        _has_sent: Whether a frame has been written since the last call of ``ping``.
        _welcomed: The peer's response to the handshake of the current connection attempt.
        _lost: Set when the current connection closes.
        _why: The reason for the latest failure to connect, which is not logged again.
    """

    def __init__(self, peers: Peers, nid: int, address: str) -> None:
        self.nid = nid
        self.address = address
        self.credentials = PeerCredentials()
        self.is_up = False
        self._peers = peers
        self._transport: asyncio.Transport | None = None
        self._reader = FrameReader(REQUEST_BYTES_MAX)
        self._outbox: list[bytes] = []
        self._outbox_bytes = 0
        self._is_flush_due = False
        self._has_sent = False
        self._connect_now = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._welcomed: asyncio.Future[PeerHello] = self._loop.create_future()
        self._lost = asyncio.Event()
        self._why = ""
        self.task = self._loop.create_task(self._keep_connected())

    async def _keep_connected(self) -> None:
        failures = 0
        # This flag is set when an established connection breaks. If a later connection attempt is
        # refused, the peer's process is assumed to have exited.
        may_have_ended = False
        while True:
            self._connect_now.clear()
            try:
                await self._dial()
            except (OSError, TimeoutError, UnicodeError, ValueError, WaypostError) as error:
                self._log_failure(str(error) or "Timed out.")
                if may_have_ended and getattr(error, "errno", 0) == errno.ECONNREFUSED:
                    may_have_ended = False
                    self._peers.link_refused(self)
            else:
                connected_at = self._loop.time()
                await self._lost.wait()
                self.is_up = False
                may_have_ended = True
                self._peers.link_down(self)
                if self._loop.time() - connected_at > STABLE_S:
                    failures = 0
                    self._drop()
                    # Reconnect immediately. If the peer's process has exited, the connection is
                    # refused, so this node detects the failure quickly.
                    continue

            self._drop()
            failures += 1
            wait_ms = RECONNECT.wait_ms(failures, 0.5 + self._peers.random())
            with contextlib.suppress(TimeoutError):
                # Avoid wait_for, which in Python 3.11 can swallow the cancellation of this task.
                async with asyncio.timeout(wait_ms / 1000):
                    await self._connect_now.wait()

    async def _dial(self) -> None:
        """Connect, exchange the handshake messages, and mark the link as up."""
        host, port = split_host_port(self.address)
        self._welcomed = self._loop.create_future()
        self._lost.clear()
        self._reader = FrameReader(REQUEST_BYTES_MAX)

        addresses = await server_names().resolve(host)
        async with asyncio.timeout(CONNECT_S):
            options = self._peers.dial_options(self.nid)
            transport = await connect_to_any(self, addresses, port, **options)

        async with asyncio.timeout(CONNECT_S):
            if transport.is_closing():
                raise ConnectionResetError("The peer closed the connection.")
            self.credentials = peer_credentials(transport)
            self._peers.require_secret(self.credentials)
            hello = msgspec.structs.replace(self._peers.me, wants=self.nid)
            transport.write(encode_frame(PEER_HELLO, 0, peer_frames.encode(hello)))
            welcome = await self._welcomed

        if welcome.nid != self.nid:
            raise Invalid(
                f"The address {self.address} now belongs to node {welcome.name!r} "
                f"({welcome.nid:08x}).",
                field="nid",
            )
        self._peers.require_peer(self.nid, self.credentials)

        self._why = ""
        self.is_up = True
        self._peers.link_up(self)

    def _log_failure(self, why: str) -> None:
        if why != self._why:
            self._why = why
            log.info("Cannot connect to the peer at %s: %s", self.address, why)

    def connect_now(self) -> None:
        """Reconnect without waiting for the backoff delay. Call this when the peer is up again."""
        self._connect_now.set()

    def send(self, kind: int, body: bytes) -> bool:
        """Queue a frame for sending.

        If the connection is down or the send buffer is full, drop the frame and return False.
        """
        transport = self._transport
        if transport is None or not self.is_up:
            return False

        unsent = self._outbox_bytes + transport.get_write_buffer_size()
        unsent_max = 2 * UNSENT_BYTES_MAX if len(body) <= SMALL_BYTES else UNSENT_BYTES_MAX
        if unsent > unsent_max:
            return False

        frame = encode_frame(kind, 0, body)
        self._outbox.append(frame)
        self._outbox_bytes += len(frame)
        if not self._is_flush_due:
            self._is_flush_due = True
            self._loop.call_soon(self.flush)
        return True

    def flush(self) -> None:
        """Write all queued frames to the transport in one call."""
        self._is_flush_due = False
        if self._outbox and self._transport is not None:
            self._has_sent = True
            # CPython 3.12 needs nonempty chunks.
            self._transport.writelines([*filter(None, self._outbox)])
        self._outbox = []
        self._outbox_bytes = 0

    def ping(self) -> None:
        """Send a ping if nothing has been sent on this connection since the previous call."""
        if not self._has_sent:
            self.send(peer_frames.PEER_PING, b"")
        self._has_sent = False

    def abort(self) -> None:
        """Abort the current connection. A new connection is then opened automatically."""
        if self._transport is not None:
            self._transport.abort()

    def close(self) -> None:
        self.is_up = False
        self.task.cancel()
        if self._transport is not None:
            self._transport.close()

    def _drop(self) -> None:
        self.abort()
        self._outbox = []
        self._outbox_bytes = 0

    # asyncio callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        """Handle the handshake response, which is the only frame received on this connection."""
        try:
            for kind, _, body in self._reader.feed(data):
                if self._welcomed.done():
                    continue
                if kind == PEER_WELCOME:
                    self._welcomed.set_result(peer_frames.decode_peer_hello(body))
                elif kind == wire.FAULT:
                    fault = wire.decode_fault(body)
                    error = Invalid(fault.message, field=fault.field)
                    self._peers.refused(error)
                    self._welcomed.set_exception(error)
        except (Invalid, ProtocolViolation, msgspec.MsgspecError, UnicodeDecodeError):
            self.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self.is_up = False
        if not self._welcomed.done() and not self.task.done():
            self._welcomed.set_exception(
                exc or ConnectionResetError("The peer closed the connection.")
            )
            self._welcomed.exception()  # An attempt that has failed earlier never awaits this.
        self._lost.set()


class _Inbound(asyncio.Protocol):
    """An incoming, receive-only connection from a peer."""

    def __init__(
        self,
        peers: Peers,
        hello: PeerHello,
        credentials: PeerCredentials,
        transport: asyncio.Transport,
    ) -> None:
        self.hello = hello
        self.credentials = credentials
        self._peers = peers
        self._transport = transport
        self._reader = FrameReader(PEER_BYTES_MAX)
        self.unfinished_bytes = 0

    def data_received(self, data: bytes) -> None:
        try:
            frames = self._reader.feed(data)
            if self._reader.unfinished_bytes != self.unfinished_bytes:
                self._keep_unfinished(self._reader.unfinished_bytes)
            if frames:
                self._peers.on_frames(self, frames)
        except (ProtocolViolation, msgspec.MsgspecError, UnicodeDecodeError) as error:
            log.error("Peer %s violated the protocol: %s", self.hello.name, error)
            self._transport.abort()

    def _keep_unfinished(self, count: int) -> None:
        more = count - self.unfinished_bytes
        self.unfinished_bytes = count
        self._peers.keeps_unfinished(more)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self._keep_unfinished(0)
        self._peers.left(self)

    def abort(self) -> None:
        self._transport.abort()


def _refuse(transport: asyncio.Transport, error: WaypostError) -> None:
    """Send an error and close the connection."""

    fault = wire.Fault(error.code, error.message, getattr(error, "field", ""))
    transport.set_protocol(asyncio.Protocol())
    transport.write(encode_frame(wire.FAULT, 0, wire.encode(fault)))
    transport.close()
