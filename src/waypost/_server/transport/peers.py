"""Connections between members: one that this node opens to each peer, and one from each peer.

A node sends on the connections that it has opened, and receives on those that it has accepted.  So
neither direction waits for the other.  A link reconnects by itself, with backoff and jitter, and at
once when its peer connects.  Everything that is sent in one turn of the event loop leaves in one
call of the transport.

What a slow or dead peer makes this node buffer is limited by ``UNSENT_BYTES_MAX``.  Messages beyond
that are dropped, and the protocols of the members send them again.  If two running processes have
the same nid, only one of them is accepted.  Nodes of another cluster or lineage are refused.

In a cluster with a secret, nothing of a peer is decoded before it has proved that secret.  When the
secret changes, each link is replaced by one that is already up, so no frame is lost.

In an open cluster, any program can introduce itself as a peer.  If the unfinished frames of all
peers take more than ``UNFINISHED_BYTES_MAX``, the peer with the longest one is disconnected, unless
it is expected.

This module does not know the content of the frames.
"""

import asyncio
import contextlib
import errno
import logging
from collections.abc import Callable, Iterable
from typing import Any, Final, Protocol, cast

import msgspec

from waypost._protocol import wire
from waypost._protocol.frames import FrameReader, encode_frame
from waypost._protocol.host_port import split_host_port
from waypost._server.pki.node_keys import (
    NodeKeys,
    PeerCredentials,
    peer_credentials,
    require_secret,
)
from waypost._server.transport import peer_frames
from waypost._server.transport.peer_frames import (
    PEER_BYTES_MAX,
    PEER_HELLO,
    PEER_WELCOME,
    PeerHello,
)
from waypost.errors import Invalid, ProtocolViolation, WaypostError

log = logging.getLogger("waypost.cluster")

PING_S: Final = 0.25
WANTS: Final = "wants"
DEAD_S: Final = 3.0
"""If a peer has been silent for this long, although it has to ping, the connections are renewed."""
UNSENT_BYTES_MAX: Final = 8 << 20
SMALL_BYTES: Final = 4 << 10
"""Smaller messages are accepted up to twice the limit: a heartbeat costs nothing to keep."""
UNFINISHED_BYTES_MAX: Final = 32 << 20
"""Twice what a peer may have to send at once before this node knows of it."""
CONNECT_S: Final = 1.0
BACKOFF_MIN_S: Final = 0.02
BACKOFF_MAX_S: Final = 0.5
STABLE_S: Final = 1.0
"""A link that breaks sooner than this is not renewed at once."""
REPLACE_S: Final = 1.0
"""How long a connection from before a change of the secret may take to be replaced."""


class PeerListener(Protocol):
    """Receives what happens on the connections."""

    def validate_peer(self, nid: int, key: bytes) -> None:
        """Raise ``Invalid`` unless the owner of a key may speak as this node."""
        ...

    def on_peer_frames(self, src: int, frames: list[tuple[int, int, bytes]]) -> None:
        """Frames have arrived together, in this order."""
        ...

    def peer_came(self, src: int) -> None:
        """A peer can be reached from now on."""
        ...

    def peer_left(self, src: int) -> None:
        """The connection that a peer had opened has ended, so the peer may be gone."""
        ...

    def peer_gone(self, src: int) -> None:
        """Nothing listens at the peer's address any more."""
        ...

    def peer_out_of_reach(self, src: int) -> None:
        """The connection to a peer has ended, so what was sent last may be lost."""
        ...


class Peers:
    """The connections of one node to its peers."""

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
        self.takes_plain = False
        """Whether nodes without the secret are peers, too."""
        self.removal = ""
        """What a peer has said when it refused this node for good."""
        self._successors: dict[int, PeerLink] = {}
        self._replaced: set[_Inbound] = set()
        self._listener = listener
        self._clock = clock
        self._random = random
        self._links: dict[int, PeerLink] = {}
        self._inbound: dict[int, _Inbound] = {}
        self._last_contact_ns: dict[int, int] = {}
        self._wanted: dict[int, str] = {}
        self._unfinished_bytes = 0
        self._refused = ""
        self._loop = asyncio.get_running_loop()
        self._is_closing = False
        self._timer = self._loop.call_later(PING_S, self._on_timer)

    # Which peers to connect to

    def want(self, peers: dict[int, str]) -> None:
        """Keep links to these peers and to all that connect here; drop all others."""
        if peers == self._wanted:
            return
        self._wanted = dict(peers)
        self._update_links()

    def _update_links(self) -> None:
        # What a peer says about its address is newer than what an epoch says.
        addresses_now = {nid: inbound.hello.address for nid, inbound in self._inbound.items()}
        addresses = self._wanted | {
            nid: address for nid, address in addresses_now.items() if address
        }
        addresses.pop(self.me.nid, None)
        # Another node may have had this node's present address before.  It is not there any more.
        addresses = {nid: at for nid, at in addresses.items() if at != self.me.address}
        for nid, link in list(self._links.items()):
            if addresses.get(nid) != link.address:
                self._links.pop(nid).close()
        for nid, address in addresses.items():
            if address and nid not in self._links and not self._is_closing:
                self._links[nid] = PeerLink(self, nid, address)

    def reconsider(self) -> None:
        """End the connections of peers that are no longer trusted; replace those that must be."""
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
        """Whether a peer is connected by the present secret, if there is one, and still trusted."""
        inbound = self._inbound.get(nid)
        if inbound is None or inbound.credentials.fingerprint != self.keys.fingerprint:
            return False
        return self._is_trusted(nid, inbound.credentials)

    def _is_outdated(self, credentials: PeerCredentials) -> bool:
        is_excused = self.takes_plain and not credentials.key
        return credentials.fingerprint != self.keys.fingerprint and not is_excused

    def _is_trusted(self, nid: int, credentials: PeerCredentials) -> bool:
        try:
            if credentials.key:
                self._listener.validate_peer(nid, credentials.key)
        except Invalid:
            return False
        return True

    def _replace_link(self, successor: "PeerLink") -> None:
        if self._successors.get(successor.nid) is not successor:
            return
        del self._successors[successor.nid]
        before = self._links.get(successor.nid)
        self._links[successor.nid] = successor
        if before is not None:
            before.flush()
            before.close()
        self._update_links()

    def dial_options(self, nid: int) -> dict[str, Any]:
        """How to connect to a peer: by TLS, unless it may come without the secret and has."""
        inbound = self._inbound.get(nid)
        is_plain = self.takes_plain and inbound is not None and not inbound.credentials.key
        return {} if is_plain else self.keys.dials

    def last_contact_ns(self, nid: int) -> int:
        """Return when a peer was last heard from, by this node's clock; 0 if never."""
        return self._last_contact_ns.get(nid, 0)

    def hello_of(self, nid: int) -> PeerHello | None:
        """Return how a peer has introduced itself, if it is connected."""
        inbound = self._inbound.get(nid)
        return None if inbound is None else inbound.hello

    @property
    def present(self) -> Iterable[PeerHello]:
        """The peers that are connected to this node."""
        return [inbound.hello for inbound in self._inbound.values()]

    def is_up(self, nid: int) -> bool:
        """Whether a peer can be reached now."""
        link = self._links.get(nid)
        return link is not None and link.is_up

    # Sending

    def send(self, nid: int, kind: int, body: bytes) -> bool:
        """Send a frame; returns False if there is no connection or the peer is too slow."""
        link = self._links.get(nid)
        return link is not None and link.send(kind, body)

    def flush(self) -> None:
        """Send everything now instead of at the end of this turn of the event loop."""
        for link in self._links.values():
            link.flush()

    # Accepting connections

    def accept(self, transport: asyncio.Transport, body: bytes) -> None:
        """Take over a connection whose first frame is ``PEER_HELLO``, or refuse it."""
        try:
            credentials = peer_credentials(transport)
            # A peer dials with a new secret only once the log has decided on it.  This node may not
            # be able to learn that from the log, since the others refuse its old secret by now.
            self.keys.use_staged(credentials.fingerprint)
            self.require_secret(credentials)
            hello = msgspec.structs.replace(
                peer_frames.decode_peer_hello(body), key=credentials.key
            )
            self._listener.validate_peer(hello.nid, credentials.key)
            self._check(hello)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            _refuse(transport, Invalid(f"peer hello: {error}", field="hello"))
            return
        except WaypostError as error:
            is_usual = getattr(error, "field", "") == WANTS
            if not is_usual and error.message != self._refused:
                self._refused = error.message
                log.error("refused %s", error.message)
            _refuse(transport, error)
            return
        before = self._inbound.pop(hello.nid, None)
        if (
            before is not None and before.credentials != credentials
        ):  # its last frames may be on their way
            self._replaced.add(before)
            self._loop.call_later(REPLACE_S, before.abort)
        elif before is not None:
            before.abort()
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
        """Raise ``Invalid`` unless a node has proved the secret, or need not."""
        if self._is_outdated(credentials):
            require_secret(credentials, self.keys.fingerprint)

    def require_peer(self, nid: int, credentials: PeerCredentials) -> None:
        """Raise ``Invalid`` unless a node has proved to be this one, or need not."""
        self.require_secret(credentials)
        self._listener.validate_peer(nid, credentials.key)

    def refused(self, error: Invalid) -> None:
        """A peer has refused this node."""
        if error.field == "removed" and not self.removal:
            self.removal = error.message.replace("key: it", "this node")
            log.error("%s: stop it, and erase its data directory", self.removal)

    def _check(self, hello: PeerHello) -> None:
        who = f"peer {hello.name!r} at {hello.address or 'an unknown address'}"
        if hello.cluster != self.me.cluster or hello.lineage != self.me.lineage:
            raise Invalid(
                f"{who} belongs to cluster {hello.cluster} (lineage {hello.lineage:x}), this is "
                f"cluster {self.me.cluster} (lineage {self.me.lineage:x}): check the addresses, or "
                "empty its data directory to let it join",
                field="cluster",
            )
        if hello.wants not in (0, self.me.nid):
            # As a new connection of that peer, it would end the present one.
            raise Invalid(
                f"{who} looks for node {hello.wants:08x}, and this is node {self.me.name!r} "
                f"({self.me.nid:08x}) now",
                field=WANTS,
            )
        before = self._inbound.get(hello.nid)
        is_second = hello.nid == self.me.nid or (
            before is not None
            and before.hello.nonce != hello.nonce
            and self._clock() - self._last_contact_ns[hello.nid] < 2 * PING_S * 1e9
        )
        if is_second:
            raise Invalid(
                f"{who} has the node id {hello.nid:08x} of another running process: was its data "
                "directory copied? Stop one of them and empty its directory",
                field="nid",
            )

    # Called by the connections

    def on_frames(self, inbound: "_Inbound", frames: list[tuple[int, int, bytes]]) -> None:
        """Pass on the frames of one chunk."""
        self._last_contact_ns[inbound.hello.nid] = self._clock()
        if len(frames) == 1 and frames[0][0] == peer_frames.PEER_PING:
            return
        self._listener.on_peer_frames(inbound.hello.nid, frames)

    def keeps_unfinished(self, more: int) -> None:
        """Count what the connections keep of frames that are not complete yet."""
        self._unfinished_bytes += more
        if self._unfinished_bytes > UNFINISHED_BYTES_MAX:
            unexpected = [each for nid, each in self._inbound.items() if nid not in self._wanted]
            if unexpected:
                max(unexpected, key=lambda each: each.unfinished_bytes).abort()

    def left(self, inbound: "_Inbound") -> None:
        """A connection that a peer had opened has ended."""
        nid = inbound.hello.nid
        self._replaced.discard(inbound)
        if self._inbound.get(nid) is inbound:
            del self._inbound[nid]
            if not self._is_closing:
                if nid not in self._wanted:
                    self._update_links()  # the peer will send its address when it comes back
                self._listener.peer_left(nid)

    def link_up(self, link: "PeerLink") -> None:
        if not self._is_closing:
            self._replace_link(link)
            self._listener.peer_came(link.nid)

    def link_down(self, link: "PeerLink") -> None:
        if not self._is_closing and self._links.get(link.nid) is link:
            self._listener.peer_out_of_reach(link.nid)

    def link_refused(self, link: "PeerLink") -> None:
        """Nothing listens at the address of a link any more."""
        if not self._is_closing and self._links.get(link.nid) is link:
            self._listener.peer_gone(link.nid)

    def random(self) -> float:
        """Return a random number for the jitter."""
        return self._random()

    def _on_timer(self) -> None:
        now = self._clock()
        for link in self._links.values():
            link.ping()
        for nid, inbound in self._inbound.items():
            if now - self._last_contact_ns[nid] > DEAD_S * 1e9:
                inbound.abort()
                if nid in self._links:
                    self._links[nid].abort()
        self._timer = self._loop.call_later(PING_S, self._on_timer)

    async def close(self) -> None:
        """Send what is still to be sent, and close every connection."""
        self._is_closing = True
        self._timer.cancel()
        links = [*self._links.values(), *self._successors.values()]
        self._links, self._successors = {}, {}
        for link in links:
            link.flush()
            link.close()
        for inbound in (*self._inbound.values(), *self._replaced):
            inbound.abort()
        await asyncio.gather(*(link.task for link in links), return_exceptions=True)


class PeerLink(asyncio.Protocol):
    """The connection that this node keeps open to one peer.  It only sends on it."""

    def __init__(self, peers: Peers, nid: int, address: str) -> None:
        self.nid = nid
        self.address = address
        self.credentials = PeerCredentials()
        self.is_up = False
        self._peers = peers
        self._transport: asyncio.Transport | None = None
        self._reader = FrameReader(wire.REQUEST_BYTES_MAX)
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
        backoff = BACKOFF_MIN_S
        may_have_ended = (
            False  # the link broke, and it is unknown whether the peer's process still runs
        )
        while True:
            self._connect_now.clear()
            try:
                await self._dial()
            except (OSError, TimeoutError, UnicodeError, ValueError, WaypostError) as error:
                self._log_failure(str(error) or "no answer in time")
                if may_have_ended and getattr(error, "errno", 0) == errno.ECONNREFUSED:
                    may_have_ended = False
                    self._peers.link_refused(self)
            else:
                backoff = BACKOFF_MIN_S
                connected_at = self._loop.time()
                await self._lost.wait()
                self.is_up, may_have_ended = False, True
                self._peers.link_down(self)
                if self._loop.time() - connected_at > STABLE_S:
                    self._drop()
                    continue  # at once: a refused connection shows that the process has ended
            self._drop()
            with contextlib.suppress(TimeoutError):
                # Not wait_for: in Python 3.11 it may lose the cancellation that ends this task.
                async with asyncio.timeout(backoff * (0.5 + self._peers.random())):
                    await self._connect_now.wait()
            backoff = min(2 * backoff, BACKOFF_MAX_S)

    async def _dial(self) -> None:
        host, port = split_host_port(self.address)
        self._welcomed = self._loop.create_future()
        self._lost.clear()
        self._reader = FrameReader(wire.REQUEST_BYTES_MAX)
        async with asyncio.timeout(CONNECT_S):
            options = self._peers.dial_options(self.nid)
            transport, _ = await self._loop.create_connection(lambda: self, host, port, **options)
            if transport.is_closing():
                raise ConnectionResetError("closed by the peer")
            self.credentials = peer_credentials(transport)
            self._peers.require_secret(self.credentials)
            hello = msgspec.structs.replace(self._peers.me, wants=self.nid)
            transport.write(encode_frame(PEER_HELLO, 0, peer_frames.encode(hello)))
            welcome = await self._welcomed
        if welcome.nid != self.nid:
            raise Invalid(
                f"{self.address} is node {welcome.name!r} ({welcome.nid:08x}) now", field="nid"
            )
        self._peers.require_peer(self.nid, self.credentials)
        self._why = ""
        self.is_up = True
        self._peers.link_up(self)

    def _log_failure(self, why: str) -> None:
        if why != self._why:
            self._why = why
            log.info("cannot reach peer %08x at %s: %s", self.nid, self.address, why)

    def connect_now(self) -> None:
        """Connect at once: the peer is there."""
        self._connect_now.set()

    def send(self, kind: int, body: bytes) -> bool:
        """Send a frame, or drop it."""
        transport = self._transport
        if transport is None or not self.is_up:
            return False
        unsent = self._outbox_bytes + transport.get_write_buffer_size()
        if unsent > (2 * UNSENT_BYTES_MAX if len(body) <= SMALL_BYTES else UNSENT_BYTES_MAX):
            return False
        frame = encode_frame(kind, 0, body)
        self._outbox.append(frame)
        self._outbox_bytes += len(frame)
        if not self._is_flush_due:
            self._is_flush_due = True
            self._loop.call_soon(self.flush)
        return True

    def flush(self) -> None:
        """Pass all collected frames to the transport, in one call."""
        self._is_flush_due = False
        if self._outbox and self._transport is not None:
            self._has_sent = True
            self._transport.writelines(self._outbox)
        self._outbox = []
        self._outbox_bytes = 0

    def ping(self) -> None:
        """Send a ping, unless something else was sent since the last one."""
        if self.is_up and not self._has_sent:
            self.send(peer_frames.PEER_PING, b"")
        self._has_sent = False

    def abort(self) -> None:
        """Close the connection; it is opened again."""
        if self._transport is not None:
            self._transport.abort()

    def close(self) -> None:
        self.is_up = False
        self.task.cancel()
        if self._transport is not None:
            self._transport.close()

    def _drop(self) -> None:
        if self._transport is not None:
            self._transport.abort()
        self._outbox = []
        self._outbox_bytes = 0

    # Called by asyncio

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        """Handle the answer to the hello.  The peer sends nothing after that."""
        try:
            for kind, _, body in self._reader.feed(data):
                if kind == PEER_WELCOME and not self._welcomed.done():
                    self._welcomed.set_result(peer_frames.decode_peer_hello(body))
                elif kind == wire.FAULT and not self._welcomed.done():
                    fault = wire.decode_fault(body)
                    error = Invalid(fault.message, field=fault.field)
                    self._peers.refused(error)
                    self._welcomed.set_exception(error)
        except (ProtocolViolation, msgspec.MsgspecError, UnicodeDecodeError):
            self.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self.is_up = False
        if not self._welcomed.done() and not self.task.done():
            self._welcomed.set_exception(exc or ConnectionResetError("closed by the peer"))
        self._lost.set()


class _Inbound(asyncio.Protocol):
    """A connection that a peer has opened.  It only receives on it."""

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
            log.error("peer %s does not speak the protocol: %s", self.hello.name, error)
            self._transport.abort()

    def _keep_unfinished(self, count: int) -> None:
        more, self.unfinished_bytes = count - self.unfinished_bytes, count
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
