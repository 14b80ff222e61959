"""Framing, flow control and liveness detection for one native connection.

The requests themselves are handled in ``handler``.

The connection stops reading while the client is not reading its responses or has too many writes in
flight, which bounds the memory that one client can use. Such a pause does not count as client
inactivity. The first frame must not exceed ``HANDSHAKE_BYTES_MAX`` and must arrive within
``wire.DEADLINE_MS``.
"""

import asyncio
import contextlib
import logging
from typing import TYPE_CHECKING, Final, cast

import msgspec

from waypost._protocol import wire
from waypost._protocol.frames import HANDSHAKE_BYTES_MAX, Frame, FrameReader, encode_frame
from waypost._protocol.health_checks import NodeEntry, validate_node
from waypost._server.api.native.handler import RequestHandler
from waypost._server.catalog.permissions import OperationDenied
from waypost._server.features.checks.agent_sessions import ForwardingAgent
from waypost._server.registry.auth.connections import NATIVE, ClientInfo
from waypost._server.registry.auth.limits import UNFINISHED
from waypost._server.registry.auth.unread import write_to_tls
from waypost._server.registry.node import Node
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.runtime.scheduler import Priority, scheduler
from waypost._server.transport.peer_frames import BOOTSTRAP, BOOTSTRAP_RESPONSE, CLAIM, PEER_HELLO
from waypost.errors import (
    Denied,
    Invalid,
    Overloaded,
    ProtocolViolation,
    Unauthenticated,
    WaypostError,
)
from waypost.model import Record
from waypost.model._limits import REQUEST_BYTES_MAX

if TYPE_CHECKING:
    from waypost._server.api.native.server import NativeServer

log = logging.getLogger("waypost.api.native")

SILENT_MS: Final = 2_500
"""The idle time after which the server pings a client.

Connections are checked once a second, so an idle client receives a ping every three seconds. That
is just before the client or the default lease would cause one, which costs more.
"""
LINGER_S: Final = 1.0
"""How long a closing connection stays open so that the client can read the final error.

One second is longer than a typical network round trip.
"""
WRITES_UNDER_WAY_MAX: Final = 1_024
"""The number of in-flight writes above which the connection stops reading.

The limit bounds the memory that one client can use, and is high enough for clients that pipeline
many writes.
"""
_FRAME_BYTES: Final = 128
"""The approximate memory that a small request uses while it waits to be handled."""
_RECORD_BYTES: Final = 16 << 10
"""The maximum payload size of one TLS record.

Buffered frames are flushed when they reach this size, because a larger write would not be more
efficient.
"""
_URGENT_KINDS: Final = frozenset((wire.HELLO, wire.ATTACH, wire.WRITE, wire.PING, wire.PONG))
"""The frames that a provider needs to stay registered. They do not wait behind reads."""


class NativeConnection(asyncio.Protocol):
    """The server side of one native-protocol connection."""

    __slots__ = (
        "_handler",
        "_held_back",
        "_is_building",
        "_is_leaving",
        "_is_open",
        "_is_pipelining",
        "_is_reading",
        "_is_resuming",
        "_node",
        "_opened_ns",
        "_outbox",
        "_reader",
        "_scheduler",
        "_unfinished_bytes",
        "_unsent",
        "_writes_in_flight",
        "client_info",
        "echoed",
        "is_going_away",
        "is_slow",
        "is_tls",
        "last_contact_ns",
        "server",
        "transport",
    )

    def __init__(self, node: Node, registry: NodeRegistry, server: "NativeServer") -> None:
        self._node = node
        self.server = server
        self._scheduler = scheduler()
        self._reader = FrameReader(REQUEST_BYTES_MAX)
        self._handler = RequestHandler(self, node, registry)
        self._held_back: list[Frame] = []
        """The frames that are waiting for reading to resume or for a time slice, in order."""
        self._writes_in_flight = 0
        self._is_open = False
        self._is_building = False
        self._is_leaving = False
        self._is_reading = True
        self._is_resuming = False
        self._unsent = 0
        self._unfinished_bytes = 0
        self._outbox = bytearray()
        self.is_tls = False
        self._is_pipelining = False
        """True if the most recently received chunk contained several requests.

        In that case, responses are buffered and sent together.
        """
        self.client_info: ClientInfo
        self.transport: asyncio.Transport | None = None
        self.is_slow = False
        self.is_going_away = False
        self.last_contact_ns = self._opened_ns = node.clock()
        self.echoed = 0
        """The most recent nonzero ping id that the client returned in a PONG frame."""

    @property
    def handler(self) -> RequestHandler:
        return self._handler

    # asyncio callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self._is_open = True
        self.is_tls = transport.get_extra_info("ssl_object") is not None
        self.client_info = self._node.connection_tracker.enter_by(NATIVE, transport)
        self.server.entered(self)
        self._node.clients.connected()

    def data_received(self, data: bytes) -> None:
        """Decode the received data and handle every complete frame."""
        if not self._is_open:
            return  # The connection is closing, so further input is ignored.
        self.last_contact_ns = self._node.clock()
        try:
            frames = self._reader.feed(data)
        except ProtocolViolation as violation:
            self.hang_up(violation)
            return
        if not self._is_reading:
            self._held_back += frames
        elif self._held_back:
            # Earlier frames are still waiting for a time slice, so read no more until then.
            self._held_back += frames
            self._is_reading = False
            assert self.transport is not None
            self.transport.pause_reading()
        elif self._handler.is_handshake_done or not self._divert_first_frames(frames):
            self._take(frames)
        if (
            self._reader.unfinished_bytes != self._unfinished_bytes
            and self._handler.is_handshake_done
        ):
            self._count_unfinished()

    def _count_unfinished(self) -> None:
        self._unfinished_bytes = self._reader.unfinished_bytes
        try:
            self.client_info.hold(UNFINISHED, self._unfinished_bytes)
        except Overloaded as error:
            self._reader = FrameReader(0)
            self.hang_up(error)

    def _count_unread(self) -> None:
        """Count the responses that a slow client has not read, and the requests behind them."""
        if self.is_slow and self.transport is not None:
            waiting = _FRAME_BYTES * len(self._held_back)
            self.client_info.note_unread(self.transport.get_write_buffer_size() + waiting)

    def pause_writing(self) -> None:
        """Stop reading requests, because the client is not reading its responses."""
        self.is_slow = True
        self._update_reading()

    def resume_writing(self) -> None:
        self.is_slow = False
        self.client_info.note_unread(0)
        self._update_reading()
        self._handler.catch_up()

    def eof_received(self) -> bool:
        """Close the connection within a time slice, after the frames that are waiting for one."""
        if self.transport is None or self.is_tls:
            return False  # A TLS transport always closes itself.
        if self._scheduler.has_time() and not (self._held_back and self._is_resuming):
            return False
        self._scheduler.defer(self._close_when_handled, Priority.INPUT)
        return True

    def _close_when_handled(self) -> None:
        if not self.eof_received():
            self.close()

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self._is_open, self.transport = False, None
        self._held_back.clear()
        self._scheduler.call(self._release, Priority.INPUT)

    def _release(self) -> None:
        """Release the connection's resources and start the session's grace period."""
        self._leave()
        self._handler.end(is_node_leaving=self._is_leaving)

    def _leave(self) -> None:
        self._is_open = False
        self.transport = None
        self._reader = FrameReader(0)
        self.client_info.leave()
        self.server.left(self)
        self._node.clients.disconnected()

    # Receiving

    def _take(self, frames: list[Frame]) -> None:
        """Handle frames until reading is paused or the time slice ends, and hold back the rest."""
        self._is_pipelining = len(frames) > 1
        coming = iter(frames)
        take, has_time = self._handler.take, self._scheduler.has_time
        try:
            for frame in coming:
                if not has_time():
                    self._held_back += (frame, *coming)
                    self._resume_soon()
                    return
                take(*frame)
                if not self._is_reading:
                    self._held_back.extend(coming)
                    self._count_unread()
        except ProtocolViolation as violation:
            self.hang_up(violation)

    def _divert_first_frames(self, frames: list[Frame]) -> bool:
        """Return True if a connection's first frames must not be handled as client requests.

        This is the case if the connection is rejected, or if the frames come from another cluster
        node.
        """
        first_bytes = len(frames[0][2]) if frames else self._reader.unfinished_bytes
        if first_bytes > HANDSHAKE_BYTES_MAX:
            self.hang_up(
                ProtocolViolation(
                    f"The first frame exceeds {HANDSHAKE_BYTES_MAX} bytes. Send HELLO first."
                )
            )
            return True
        return bool(frames) and (
            self._hand_over_peer(frames) or self._reject_if_full() or self._open_tunnel(frames[0])
        )

    def _open_tunnel(self, frame: Frame) -> bool:
        """Pass the connection to the HTTP server if the frame is from an agent, and return True."""
        (kind, frame_id, body), transport = frame, self.transport
        if kind != wire.AGENT_TUNNEL or transport is None:
            return False
        try:
            tunnel = wire.decode_agent_tunnel(body)
            validate_node(NodeEntry(tunnel.name, tunnel.address))
            principal = self.client_info.identify(tunnel.token)
            agent = ForwardingAgent(tunnel.name, tunnel.address, principal)
            agent.require_grant()
            http = self.server.accept_tunnel(agent, self.is_tls)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            self.abort()
        except WaypostError as error:
            self.hang_up(error)
        else:
            self._leave()
            transport.write(encode_frame(wire.PIECE, frame_id, wire.encode(b"")))
            transport.set_protocol(http)
            http.connection_made(transport)
        return True

    def _hand_over_peer(self, frames: list[Frame]) -> bool:
        """Pass the connection to the peer protocol if the first frame is from another cluster node.

        Return True if the frame was handled here.
        """
        peers, transport = self._node.peers, self.transport
        if peers is None or transport is None:
            return False
        kind, frame_id, body = frames[0]
        if kind == PEER_HELLO:
            self._leave()
            peers.accept(transport, body)
            return True
        if kind == CLAIM:
            with contextlib.suppress(msgspec.MsgspecError, UnicodeDecodeError):
                peers.handle_claim(transport, body)
            self.abort()
            return True
        if kind == BOOTSTRAP:
            try:
                response = peers.handle_bootstrap(transport, body)
            except Invalid as error:
                self.hang_up(error)
            except (msgspec.MsgspecError, UnicodeDecodeError):
                self.abort()
            else:
                self.send(BOOTSTRAP_RESPONSE, frame_id, response)
            return True
        return False

    def _reject_if_full(self) -> bool:
        """Close the connection and return True if the node is running out of file descriptors.

        Connections from other cluster nodes must always be accepted, and only the first frame shows
        whether a connection is from such a node. This check therefore runs after the first frame
        has arrived, or after the connection has been idle for a while.
        """
        if not self._is_open or self._node.files.admit("native"):
            return False
        self.hang_up(
            Overloaded(
                "This node has reached its connection limit. Try another node, or retry later."
            )
        )
        return True

    @property
    def _needs_backpressure(self) -> bool:
        return self.is_slow or self._is_building or self._writes_in_flight > WRITES_UNDER_WAY_MAX

    def _update_reading(self) -> None:
        if self._needs_backpressure:
            if self._is_reading and self.transport is not None:
                self._is_reading = False
                self.transport.pause_reading()
        elif not self._is_reading:
            # Do not resume immediately. The caller may be in the middle of sending the responses
            # for a log entry, and must finish before any new frame is handled.
            self._resume_soon()

    def _resume_soon(self) -> None:
        if not self._is_resuming:
            self._is_resuming = True
            is_read = bool(self._held_back) and self._held_back[0][0] not in _URGENT_KINDS
            self._scheduler.defer(self._resume, Priority.INPUT if is_read else Priority.URGENT)

    def _resume(self) -> None:
        self._is_resuming = False
        if self.transport is None or self._needs_backpressure:
            return
        frames, self._held_back = self._held_back, []
        if not self._is_reading:
            self._is_reading = True
            self.transport.resume_reading()
        self._take(frames)

    def wait_for(self, task: "asyncio.Task[None]") -> None:
        """Handle no further frames until a task has sent its large response.

        Otherwise a client that does not read could have hundreds of such responses buffered.
        """

        def resume(_: object) -> None:
            self._is_building = False
            self._update_reading()

        self._is_building = True
        self._update_reading()
        task.add_done_callback(resume)

    def write_began(self) -> None:
        """Increment the number of in-flight writes, and pause reading if there are too many."""
        self._writes_in_flight += 1
        if self._writes_in_flight > WRITES_UNDER_WAY_MAX:
            self._update_reading()

    def write_ended(self) -> None:
        """Decrement the number of in-flight writes, and resume reading if possible."""
        self._writes_in_flight -= 1
        assert self._writes_in_flight >= 0, "A write must complete only once."
        if not self._is_reading:
            self._update_reading()

    # Liveness

    def ping(self, ping_id: int = 0) -> None:
        """Send a PING frame if the handshake is done."""
        self._extend_idle_deadline()
        if self._handler.is_handshake_done:
            self.send(wire.PING, ping_id)

    def check_idle(self) -> None:
        """Ping an idle client, and abort the connection if the client has stopped responding.

        A connection with a session stays open until the session's lease expires.
        """
        if not self._handler.is_handshake_done:
            if self._reject_if_full():
                return
            try:
                # A cluster node would have sent its first frame by now, so count this connection as
                # an unauthenticated client.
                self.client_info.count_as_unauthenticated()
            except Overloaded as error:
                self.hang_up(error)
            if self._node.clock() - self._opened_ns > wire.DEADLINE_MS * 1_000_000:
                self.abort()
                return
        self._extend_idle_deadline()
        silent_ns = self._node.clock() - self.last_contact_ns
        if silent_ns > (SILENT_MS + wire.DEADLINE_MS) * 1_000_000 and not self._handler.session.id:
            log.info("Closing a connection that has been idle for %.1f s.", silent_ns / 1e9)
            self.abort()
        elif silent_ns > SILENT_MS * 1_000_000:
            self.ping()

    def _extend_idle_deadline(self) -> None:
        """Reset the idle timer if this node has paused reading from the client.

        If reading was paused because the client reads its responses too slowly, only reset the
        timer if the write buffer has shrunk since the last check.
        """
        if self._is_reading or self.transport is None:
            return
        unsent = self.transport.get_write_buffer_size()
        if not self.is_slow or unsent < self._unsent:
            self.last_contact_ns = self._node.clock()
        self._unsent = unsent

    def session_moved(self) -> None:
        """Notify the client that another connection has taken over its session."""
        self._handler.session.moved()

    def session_expired(self) -> None:
        """Close the connection because the session's lease has expired."""
        self._handler.session.expired()

    def superseded(self, record: Record, by: int) -> None:
        """Notify the client that another session has replaced one of its instances."""
        # Skip the notification if the incarnation is unchanged. In that case, the same provider has
        # registered the instance again.
        if by != record.instance.incarnation:
            holding = wire.Holding(record.instance.service, record.instance.id, by)
            self.send(wire.SUPERSEDED, 0, wire.encode(holding))

    # Sending

    def send(self, kind: int, frame_id: int, body: bytes = b"") -> None:
        """Send one frame, or do nothing if the connection is closed."""
        transport = self.transport
        if transport is None or not self._is_open:
            return
        # With TLS, only the response to the last pending write is unlikely to share its record.
        is_alone = not self.is_tls or (
            kind == wire.OUTCOMES and not self._writes_in_flight and len(body) < _RECORD_BYTES
        )
        if is_alone and not (self._is_pipelining or self._outbox):
            transport.write(encode_frame(kind, frame_id, body))
            if self.is_slow:
                self._count_unread()
            return
        # Buffer the frame so that several frames are sent in one write. Writing to the transport is
        # more expensive than building a typical response, especially with TLS.
        if not self._outbox:
            self._scheduler.call_together(self.flush)
        self._outbox += encode_frame(kind, frame_id, body)
        if len(self._outbox) >= _RECORD_BYTES:
            self.flush()

    def flush(self) -> None:
        """Write the buffered frames to the transport."""
        frames, self._outbox = self._outbox, bytearray()
        if frames and self.transport is not None and not self.transport.is_closing():
            if self.is_tls:
                write_to_tls(self.transport, frames)
            else:
                self.transport.write(frames)
            self._count_unread()

    def fault(self, frame_id: int, error: WaypostError) -> None:
        """Send an error for a request, or for the whole connection if ``frame_id`` is 0."""
        if isinstance(error, Denied):
            operation = error.operation if isinstance(error, OperationDenied) else error.message
            self.client_info.note("denied", operation)
        elif isinstance(error, Unauthenticated):
            self.client_info.note_refusal(error)
        fault = wire.Fault(
            error.code,
            error.message,
            getattr(error, "field", ""),
            getattr(error, "retry_after", 0.0),
        )
        self.send(wire.FAULT, frame_id, wire.encode(fault))

    def hang_up(self, why: WaypostError) -> None:
        """Send a final error to the client and stop reading.

        Only the sending side is shut down. A full close would reset the connection if the client is
        still sending, and the client might never receive the error (RFC 9112, section 9.6).
        """
        transport = self.transport
        if not self._is_open or transport is None:
            return
        self.fault(0, why)
        self.flush()
        self._is_open = False
        self._held_back.clear()
        try:
            transport.write_eof()
        except (OSError, NotImplementedError):
            # Close the transport completely. Half-close failed because the connection is broken or
            # uses TLS.
            transport.close()
        asyncio.get_running_loop().call_later(LINGER_S, transport.abort)

    def going(self, *, is_stopping: bool, to: str = "") -> None:
        """Ask the client to reconnect to another node, preferably at the address ``to``.

        Pass ``is_stopping=True`` if this node is shutting down. The session's grace period then
        does not start when the connection closes.
        """
        self.is_going_away = True
        self._is_leaving = is_stopping
        self.send(wire.GOING, 0, wire.encode(to) if to else b"")

    def close(self) -> None:
        """Flush the buffered frames and close the connection."""
        self.flush()
        if self.transport is not None:
            self.transport.close()

    def abort(self) -> None:
        """Close the connection immediately, discarding any buffered data."""
        if self.transport is not None:
            self.transport.abort()
