"""The link to one peer.

A link reconnects automatically with backoff and jitter. All frames sent in one event loop iteration
are combined into one transport write.

``UNSENT_BYTES_MAX`` limits the data buffered for a slow or dead peer. Further messages are dropped,
and the higher-level protocols retransmit them.
"""

import asyncio
import contextlib
import errno
import logging
import socket
from typing import Any, Final, Protocol, cast

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._base.net.backoff import Backoff
from waypost._base.net.host_names import address_family, server_names, try_each
from waypost._base.net.host_port import split_host_port
from waypost._base.net.round_trip import round_trip_s
from waypost._base.net.silence import silence_timeout
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.frames import FrameReader, encode_frame
from waypost._server.pki.node_keys import PeerCredentials, peer_credentials
from waypost._server.transport import peer_frames
from waypost._server.transport.peer_frames import PEER_HELLO, PEER_WELCOME, PeerHello
from waypost.errors import Invalid, ProtocolViolation, WaypostError
from waypost.model._limits import REQUEST_BYTES_MAX

log = logging.getLogger("waypost.cluster")

# The maximum size of the send buffer for each peer. The limit bounds the memory used for messages
# to a slow or unresponsive peer.
UNSENT_BYTES_MAX: Final = 8 << 20

# Messages up to this size are still accepted until the send buffer reaches twice
# `UNSENT_BYTES_MAX`. A backlog of large messages therefore does not cause heartbeats to be dropped.
SMALL_BYTES: Final = 4 << 10

# How long a peer may be silent in each step of connecting: TCP, TLS and our own handshake. A step
# takes one round trip, so this is also the largest distance between members.
CONNECT_S: Final = 1.0

# The backoff between attempts to reconnect to a peer. The first delay is short so that a brief
# network interruption does not trigger an election. The cap ensures that a peer is reconnected soon
# after it recovers.
RECONNECT: Final = Backoff(base_ms=20, cap_ms=500)

# A connection that has stayed open this long is reopened immediately if it closes. Other
# connections are reopened with backoff, to avoid a busy loop.
STABLE_S: Final = 1.0


async def connect_to_peer(
    protocol: asyncio.Protocol, address: str, tls: dict[str, Any], limit_s: float = CONNECT_S
) -> asyncio.Transport:
    """Connect to another node, with asyncio's TLS options in ``tls``.

    Raises:
        OSError: The connection has failed, or the node has been silent for ``limit_s`` in one step.
    """
    loop = asyncio.get_running_loop()
    host, port = split_host_port(address)

    # ``create_connection`` could open the socket itself, but would not tell when TLS begins.
    async def connect(ip: str) -> asyncio.Transport:
        with contextlib.ExitStack() as on_error:
            sock = on_error.enter_context(socket.socket(address_family(ip), socket.SOCK_STREAM))
            sock.setblocking(False)
            async with silence_timeout(limit_s):
                await loop.sock_connect(sock, (ip, port))
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            on_error.pop_all()

        async with silence_timeout(limit_s):
            transport, _ = await loop.create_connection(lambda: protocol, sock=sock, **tls)
        return transport

    return await try_each(await server_names().resolve(host), connect)


class LinkManager(Protocol):
    """The object that authenticates a link's peer and receives the link's events."""

    me: PeerHello  # The handshake message of this node.

    def dial_options(self, nid: int) -> dict[str, Any]:
        """Return the TLS options for connecting to the peer with the node id ``nid``."""
        ...

    def require_current_secret(self, credentials: PeerCredentials) -> None:
        """Raise ``Invalid`` if the peer must authenticate with the cluster secret but did not."""

    def require_peer(self, nid: int, credentials: PeerCredentials) -> None:
        """Raise ``Invalid`` unless the credentials are acceptable for the node ``nid``."""

    def handshake_rejected(self, error: Invalid) -> None:
        """Handle the peer's rejection of the handshake."""

    def link_up(self, link: PeerLink) -> None:
        """Handle a successful handshake."""

    def link_down(self, link: PeerLink) -> None:
        """Handle the loss of an established connection."""

    def link_refused(self, link: PeerLink) -> None:
        """Handle the first "connection refused" error after ``link_down``."""

    def random(self) -> float:
        """Return a random number for backoff jitter."""
        ...


class PeerLink(asyncio.Protocol):
    """An outgoing, send-only connection to one peer that reconnects automatically.

    Until ``close`` is called, ``task`` repeats these steps: connect, exchange the handshake
    messages, wait until the connection is lost, and back off.
    """

    def __init__(self, manager: LinkManager, nid: int, address: str) -> None:
        self.nid = nid
        self.address = address
        self._manager = manager
        self._loop = asyncio.get_running_loop()

        # The current connection, or the current attempt to connect
        self.is_up = False  # Whether the handshake has succeeded and the connection is still open.
        self.credentials = PeerCredentials()
        self._transport: asyncio.Transport | None = None
        self._reader = FrameReader(REQUEST_BYTES_MAX)
        # The peer's response to the handshake.
        self._welcomed: asyncio.Future[PeerHello] = self._loop.create_future()
        self._lost = asyncio.Event()

        # Sending
        self._outbox: list[bytes] = []  # The frames for the next `flush`.
        self._outbox_bytes = 0
        self._is_flush_due = False
        self._has_sent = False  # Whether a frame has been written since the last call of `ping`.

        # Reconnecting
        self._connect_now = asyncio.Event()

        # Whether a connection has broken, so that a refusal means that the peer has exited.
        self._may_have_exited = False

        # The reason for the latest failure to connect, which is not logged again.
        self._logged_failure = ""

        self.task = self._loop.create_task(self._keep_connected())

    async def _keep_connected(self) -> None:
        failures = 0
        while True:
            self._connect_now.clear()
            was_stable = await self._run_connection()
            self._drop()

            if was_stable:
                # Reconnect immediately. If the peer's process has exited, the connection is
                # refused, so this node detects the failure quickly.
                failures = 0
            else:
                failures += 1
                await self._back_off(failures)

    async def _run_connection(self) -> bool:
        """Connect, and wait until the connection is lost. Return True if it was stable."""
        try:
            await self._dial()
        except (OSError, TimeoutError, UnicodeError, ValueError, WaypostError) as error:
            self._log_failure(str(error) or "Timed out.")
            if self._may_have_exited and getattr(error, "errno", 0) == errno.ECONNREFUSED:
                self._may_have_exited = False
                self._manager.link_refused(self)
            return False

        connected_at = self._loop.time()
        await self._lost.wait()
        self.is_up = False
        self._may_have_exited = True
        self._manager.link_down(self)
        return self._loop.time() - connected_at > STABLE_S

    async def _back_off(self, failures: int) -> None:
        """Wait before the next attempt to connect. ``connect_now`` ends the wait early."""
        wait_ms = RECONNECT.wait_ms(failures, 0.5 + self._manager.random())
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_ms / 1000):
                await self._connect_now.wait()

    async def _dial(self) -> None:
        """Connect, exchange the handshake messages, and mark the link as up."""
        self._welcomed = self._loop.create_future()
        self._lost.clear()
        self._reader = FrameReader(REQUEST_BYTES_MAX)

        transport = await connect_to_peer(self, self.address, self._manager.dial_options(self.nid))

        async with silence_timeout(CONNECT_S):
            if transport.is_closing():
                raise ConnectionResetError("The peer closed the connection.")
            self.credentials = peer_credentials(transport)
            self._manager.require_current_secret(self.credentials)
            hello = msgspec.structs.replace(self._manager.me, wants=self.nid)
            transport.write(encode_frame(PEER_HELLO, 0, peer_frames.encode(hello)))
            welcome = await self._welcomed

        if welcome.nid != self.nid:
            raise Invalid(
                f"The address {self.address} now belongs to node {welcome.name!r} "
                f"({welcome.nid:08x}).",
                field="nid",
            )
        self._manager.require_peer(self.nid, self.credentials)

        self._logged_failure = ""
        self.is_up = True
        self._manager.link_up(self)

    def _log_failure(self, why: str) -> None:
        if why != self._logged_failure:
            self._logged_failure = why
            log.info("Cannot connect to the peer at %s: %s", self.address, why)

    @property
    def round_trip_s(self) -> float:
        transport = self._transport
        return 0.0 if transport is None else round_trip_s(transport.get_extra_info("socket"))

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
            # An empty chunk can hang asyncio's transport (gh-155888).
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
        """Abort the current connection, and discard the frames that were queued for it."""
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
                    self._manager.handshake_rejected(error)
                    self._welcomed.set_exception(error)
        except (Invalid, ProtocolViolation, *UNDECODABLE):
            self.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self.is_up = False
        if not self._welcomed.done() and not self.task.done():
            self._welcomed.set_exception(
                exc or ConnectionResetError("The peer closed the connection.")
            )
            # Retrieve the exception, or asyncio logs it if ``_dial`` never awaits the future.
            self._welcomed.exception()
        self._lost.set()
