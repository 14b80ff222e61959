"""Decide which connections to other members exist, and accept or reject a connecting peer.

This module does not interpret the frames after the handshake. In a cluster with a secret, no data
from a peer is decoded until the peer has authenticated. When the secret changes, the new link is
established before the old link is closed, so no frames are lost.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final, Protocol

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.frames import encode_frame
from waypost._base.protocol.versions import V3
from waypost._server.pki.node_keys import (
    NodeKeys,
    PeerCredentials,
    peer_credentials,
    require_secret,
)
from waypost._server.runtime.wakeups import wakeups
from waypost._server.transport import peer_frames
from waypost._server.transport.peer_frames import PEER_WELCOME, PeerHello
from waypost._server.transport.peer_inbound import REPLACE_S, FrameListener, InboundPeers
from waypost._server.transport.peer_link import PeerLink
from waypost.errors import Invalid, WaypostError, with_cause

log = logging.getLogger("waypost.cluster")

# The highest cluster version of the previous release. No earlier release can run beside this build.
_PREVIOUS_RELEASE_VERSION: Final = V3

WANTS: Final = "wants"  # The `field` of the error for a connection meant for another node.

# The number of recent reasons for rejecting a peer that are not logged again. Rejected peers keep
# retrying, and the limit covers all members of another cluster.
_REFUSALS_MAX: Final = 16

# The interval between pings on an idle connection. It is much shorter than `DEAD_S`, so a few
# delayed pings do not cause a disconnect. Health reports are sent at least this often
# (`peer_health.REPORT_EVERY_S`), so a connection that carries them needs no pings.
PING_S: Final = 0.5

# How long a peer may be silent before its incoming and outgoing connections are reset. This
# tolerates short process or network pauses.
DEAD_S: Final = 3.0


def _refuse(transport: asyncio.Transport, error: WaypostError) -> None:
    fault = wire.Fault(error.code, error.message, getattr(error, "field", ""))
    transport.set_protocol(asyncio.Protocol())
    transport.write(encode_frame(wire.FAULT, 0, wire.encode(fault)))
    transport.close()


class PeerListener(FrameListener, Protocol):
    """The callbacks for events on peer connections."""

    @property
    def takes_plain(self) -> bool:
        """True if this node accepts plaintext peers, which do not have the cluster secret."""
        ...

    def validate_peer(self, nid: int, key: bytes) -> None:
        """Raise ``Invalid`` unless ``key`` is an accepted public key for the node ``nid``."""
        ...

    def peer_came(self, src: int) -> None:
        """Handle a peer becoming reachable."""
        ...

    def peer_disconnected(self, src: int) -> None:
        """Handle the loss of the incoming connection from a peer. The peer may be down."""
        ...

    def peer_exited(self, src: int) -> None:
        """Handle a peer that refuses connections, which indicates that its process has exited."""
        ...

    def peer_link_lost(self, src: int) -> None:
        """Handle the loss of the outgoing connection to a peer.

        Recently sent frames may not have been delivered.
        """
        ...


class Peers:
    """All connections between this node and its peers, which are identified by node id (``nid``).

    A change of the cluster secret replaces each link in three steps:

    1. ``reconsider`` opens a second link as the successor, which uses the new secret.
    2. Frames are still sent on the old link until the successor is up, for at most ``REPLACE_S``.
    3. ``_replace_link`` makes the successor the current link, and closes the old link.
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
        # The error with which a peer reported this node's removal from the cluster, or "".
        self.removal_reason = ""

        self.random = random
        self._listener = listener
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self._logged_refusals: deque[str] = deque(maxlen=_REFUSALS_MAX)
        self._is_closing = False

        self._wanted: dict[int, str] = {}  # The address of each expected peer, as set by `want`.
        self._links: dict[int, PeerLink] = {}  # The current outgoing connection to each peer.
        # The links with a new secret that will replace those in `_links`.
        self._successors: dict[int, PeerLink] = {}
        self._inbound = InboundPeers(
            listener, clock, is_expected=lambda nid: nid in self._wanted, on_left=self._on_peer_left
        )
        self.departed_ns = self._inbound.departed_ns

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
        self._inbound.forget_disconnected(except_for=peers.keys())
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
        for inbound in self._inbound.open_connections():
            if not self._has_accepted_key(inbound.hello.nid, inbound.credentials):
                inbound.abort()
            elif self._lacks_current_secret(inbound.credentials):
                is_expected = inbound.hello.nid in self._wanted
                self._loop.call_later(REPLACE_S if is_expected else 0, inbound.abort)

        for nid, link in self._links.items():
            if not link.is_up:
                continue
            if not self._has_accepted_key(nid, link.credentials):
                link.abort()
            elif self._lacks_current_secret(link.credentials) and nid not in self._successors:
                self._successors[nid] = PeerLink(self, nid, link.address)
                self._loop.call_later(REPLACE_S, self._replace_link, self._successors[nid])

    def is_verified(self, nid: int) -> bool:
        """Return True if the peer is connected and trusted, and uses the current cluster secret.

        In a cluster without a secret, the peer must not use a secret either.
        """
        inbound = self._inbound.current.get(nid)
        if inbound is None or inbound.credentials.fingerprint != self.keys.fingerprint:
            return False
        return self._has_accepted_key(nid, inbound.credentials)

    def _lacks_current_secret(self, credentials: PeerCredentials) -> bool:
        """Return True if a peer lacks the current secret, unless it may connect without TLS."""
        is_excused = self._listener.takes_plain and not credentials.key
        return credentials.fingerprint != self.keys.fingerprint and not is_excused

    def _has_accepted_key(self, nid: int, credentials: PeerCredentials) -> bool:
        """Return False if a peer has presented a key that is not accepted for its node id."""
        try:
            if credentials.key:
                self._listener.validate_peer(nid, credentials.key)
        except Invalid:
            return False
        return True

    def _replace_link(self, successor: PeerLink) -> None:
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
        inbound = self._inbound.current.get(nid)
        is_plain = (
            self._listener.takes_plain and inbound is not None and not inbound.credentials.key
        )
        return {} if is_plain else self.keys.tls.dial_arguments

    def last_contact_ns(self, nid: int) -> int:
        """Return the local time of the last frame from a peer, or 0 if there has been none."""
        return self._inbound.last_contact_ns.get(nid, 0)

    def hello_of(self, nid: int) -> PeerHello | None:
        """Return the handshake message of a peer, or None if the peer is not connected."""
        inbound = self._inbound.current.get(nid)
        return None if inbound is None else inbound.hello

    @property
    def present(self) -> Iterable[PeerHello]:
        """The handshake messages of the peers that are connected to this node."""
        return [inbound.hello for inbound in self._inbound.current.values()]

    def is_up(self, nid: int) -> bool:
        """Return True if the outgoing connection to a peer is established."""
        link = self._links.get(nid)
        return link is not None and link.is_up

    def round_trip_s(self, nid: int) -> float:
        """Return the network's round-trip time to a peer, or 0 if it is unknown."""
        link = self._links.get(nid)
        return 0.0 if link is None else link.round_trip_s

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
            self.require_current_secret(credentials)
            hello = msgspec.structs.replace(
                peer_frames.decode_peer_hello(body), key=credentials.key
            )
            self._listener.validate_peer(hello.nid, credentials.key)
            self._check_hello(hello)
        except UNDECODABLE as error:
            message = with_cause("The peer's hello message is malformed", error)
            _refuse(transport, Invalid(message, field="hello"))
            return
        except WaypostError as error:
            self._log_refusal(error)
            _refuse(transport, error)
            return

        self._welcome(hello, credentials, transport)

    def _check_hello(self, hello: PeerHello) -> None:
        """Reject a foreign or outdated peer, a misdirected connection, or a duplicate node id."""
        me = self.me
        who = f"Peer {hello.name!r} at {hello.address or 'an unknown address'}"
        if hello.cluster != me.cluster or hello.lineage != me.lineage:
            raise Invalid(
                f"{who} belongs to cluster {hello.cluster} (lineage {hello.lineage:x}), but this "
                f"is cluster {me.cluster} (lineage {me.lineage:x}). Check the "
                "addresses, or empty the peer's data directory so that it can join.",
                field="cluster",
            )

        if hello.build.max_cluster_version < _PREVIOUS_RELEASE_VERSION:
            raise Invalid(
                f"{who} runs Waypost {hello.build.version}, which is too old for a cluster with "
                f"Waypost {me.build.version}. Upgrade one release at a time, or stop all old nodes "
                "before you start the new ones.",
                field="version",
            )

        if hello.wants not in (0, me.nid):  # 0 means that the peer names no node.
            # The peer meant to connect to a different node. Reject the connection, because
            # accepting it would replace the peer's existing connection to this node.
            raise Invalid(
                f"{who} tried to reach node {hello.wants:08x}, but this address now belongs to "
                f"node {me.name!r} ({me.nid:08x}).",
                field=WANTS,
            )

        if hello.nid == me.nid or self._has_other_process(hello):
            raise Invalid(
                f"{who} has the same node id ({hello.nid:08x}) as another running process, "
                "possibly because a data directory was copied. Stop one of the two and empty its "
                "data directory.",
                field="nid",
            )

    def _log_refusal(self, error: WaypostError) -> None:
        # It is normal for a peer to look for the node that had this address before.
        is_usual = getattr(error, "field", "") == WANTS
        if not is_usual and error.message not in self._logged_refusals:
            self._logged_refusals.append(error.message)
            log.error("Rejected a peer connection. %s", error.message)

    def _has_other_process(self, hello: PeerHello) -> bool:
        """Return True if another running process is connected with the node id in ``hello``."""
        connected = self._inbound.current.get(hello.nid)
        if connected is None or connected.hello.nonce == hello.nonce:
            return False

        # Each process has its own nonce. The connected process counts as alive if it has sent a
        # frame within two ping intervals. Otherwise, the peer has merely restarted.
        silent_ns = self._clock() - self._inbound.last_contact_ns[hello.nid]
        return silent_ns < 2 * PING_S * 1e9

    def _welcome(
        self, hello: PeerHello, credentials: PeerCredentials, transport: asyncio.Transport
    ) -> None:
        """Start to receive from an accepted peer, and connect back to it."""
        self._inbound.add(hello, credentials, transport)
        transport.write(encode_frame(PEER_WELCOME, 0, peer_frames.encode(self.me)))

        self._update_links()
        link = self._links.get(hello.nid)
        if link is not None:
            link.connect_now()

    def require_current_secret(self, credentials: PeerCredentials) -> None:
        if self._lacks_current_secret(credentials):
            require_secret(credentials, self.keys.fingerprint)

    def require_peer(self, nid: int, credentials: PeerCredentials) -> None:
        self.require_current_secret(credentials)
        self._listener.validate_peer(nid, credentials.key)

    def handshake_rejected(self, error: Invalid) -> None:
        """Record and log a peer's report that this node was removed or has the wrong key."""
        if error.field in ("removed", "key") and not self.removal_reason:
            wrong_key = "The other members do not accept this node's key (keys/node.pem)."
            self.removal_reason = wrong_key if error.field == "key" else error.message
            log.error("%s Stop this node and erase its data directory.", self.removal_reason)

    # Callbacks from the connections

    def _on_peer_left(self, nid: int) -> None:
        """Handle the loss of the current incoming connection from a peer."""
        if self._is_closing:
            return

        if nid not in self._wanted:
            # The peer is not a known member, so close the outgoing connection too. The peer sends
            # its address again if it reconnects.
            self._update_links()
        self._listener.peer_disconnected(nid)

    def link_up(self, link: PeerLink) -> None:
        """Notify the listener of a working link. A successor first replaces the old link."""
        if not self._is_closing:
            self._replace_link(link)
            self._listener.peer_came(link.nid)

    def link_down(self, link: PeerLink) -> None:
        if self._links.get(link.nid) is link:
            self._listener.peer_link_lost(link.nid)

    def link_refused(self, link: PeerLink) -> None:
        if self._links.get(link.nid) is link:
            self._listener.peer_exited(link.nid)

    def _on_timer(self) -> None:
        """Ping the idle links, and reset the connections of peers that have been silent."""
        now = self._clock()
        for link in self._links.values():
            link.ping()
        for nid, inbound in self._inbound.current.items():
            if now - self._inbound.last_contact_ns[nid] > DEAD_S * 1e9:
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
        for inbound in self._inbound.open_connections():
            inbound.abort()
        await asyncio.gather(*(link.task for link in links), return_exceptions=True)
