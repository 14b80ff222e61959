"""One connection: bytes in, frames out, and signs of life.

What the frames ask is for ``conversation``.

Always true: of a client that does not read its answers, or that has too many writes under way, not
one frame more is taken, so what it can make this node hold is bounded; what it sent in the meantime
is not held against it as silence.  Before its first frame is complete, the sender gets
``HANDSHAKE_BYTES_MAX`` and ``wire.DEADLINE_MS``.
"""

import asyncio
import logging
from typing import TYPE_CHECKING, Final, cast

import msgspec

from waypost._protocol import wire
from waypost._protocol.frames import HANDSHAKE_BYTES_MAX, Frame, FrameReader, encode_frame
from waypost._server.api.native.handler import RequestHandler
from waypost._server.catalog.permissions import OperationDenied
from waypost._server.registry.auth.connections import NATIVE, ClientInfo
from waypost._server.registry.auth.limits import UNFINISHED, UNFINISHED_BYTES_MAX
from waypost._server.registry.node import Node
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.transport.peer_frames import BOOTSTRAP, BOOTSTRAP_RESPONSE, PEER_HELLO
from waypost.errors import (
    Denied,
    Invalid,
    Overloaded,
    ProtocolViolation,
    Unauthenticated,
    WaypostError,
)
from waypost.model import Record

if TYPE_CHECKING:
    from waypost._server.api.native.server import NativeServer

log = logging.getLogger("waypost.api.native")

SILENT_MS: Final = 2_000
"""A client that was silent for longer is pinged."""
LINGER_S: Final = 1.0
"""How long a client may take to read why its connection ends."""
WRITES_UNDER_WAY_MAX: Final = 1_024
_RECORD_BYTES: Final = 16 << 10
"""The most that one record of TLS carries."""


class NativeConnection(asyncio.Protocol):
    """One connection, from accept to close."""

    __slots__ = (
        "_handler",
        "_held_back",
        "_is_leaving",
        "_is_open",
        "_is_pipelining",
        "_is_reading",
        "_is_resuming",
        "_node",
        "_opened_ns",
        "_outbox",
        "_reader",
        "_server",
        "_under_way",
        "_unfinished_bytes",
        "_unsent",
        "client_info",
        "echoed",
        "is_going_away",
        "is_slow",
        "is_tls",
        "last_contact_ns",
        "transport",
    )

    def __init__(self, node: Node, registry: NodeRegistry, server: "NativeServer") -> None:
        self._node = node
        self._server = server
        self._reader = FrameReader(wire.REQUEST_BYTES_MAX)
        self._handler = RequestHandler(self, node, registry)
        self._held_back: list[Frame] = []
        """Frames that came while nothing was taken, in order."""
        self._under_way = 0
        self._is_open = False
        self._is_leaving = False
        self._is_reading = True
        self._is_resuming = False
        self._unsent = 0
        self._unfinished_bytes = 0
        self._outbox = bytearray()
        self.is_tls = False
        self._is_pipelining = False
        """Whether its last requests came together, so that their answers probably will, too."""
        self.client_info: ClientInfo
        self.transport: asyncio.Transport | None = None
        self.is_slow = False
        self.is_going_away = False
        self.last_contact_ns = self._opened_ns = node.clock()
        self.echoed = 0
        """The id of the last ping that it answered, of those that had one."""

    @property
    def handler(self) -> RequestHandler:
        return self._handler

    # asyncio calls these

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self._is_open = True
        self.is_tls = transport.get_extra_info("ssl_object") is not None
        self.client_info = self._node.connection_tracker.enter_by(NATIVE, transport)
        self._server.entered(self)
        self._node.clients.connected()

    def data_received(self, data: bytes) -> None:
        """Take every complete frame."""
        if not self._is_open:
            return  # the connection is ending: nothing more is read
        self.last_contact_ns = self._node.clock()
        try:
            frames = self._reader.feed(data)
        except ProtocolViolation as violation:
            self.hang_up(violation)
            return
        if self._is_reading:
            self._take(frames)
        else:
            self._held_back += frames
        if self.client_info.principal is not None:
            self._count_unfinished(self._reader.unfinished_bytes)

    def _count_unfinished(self, count: int) -> None:
        usage = None if self.client_info.principal is None else self.client_info.principal.usage
        if count != self._unfinished_bytes and usage is not None:
            try:
                usage.take(UNFINISHED, UNFINISHED_BYTES_MAX, count - self._unfinished_bytes)
                self._unfinished_bytes = count
            except Overloaded as error:
                self._reader = FrameReader(0)
                self.hang_up(error)

    def pause_writing(self) -> None:
        """The client does not read what it is sent."""
        self.is_slow = True
        self._reconsider_reading()

    def resume_writing(self) -> None:
        self.is_slow = False
        self._reconsider_reading()
        self._handler.catch_up()

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        """The grace period of its session begins."""
        self._leave()
        self._held_back.clear()
        self._handler.end(is_node_leaving=self._is_leaving)

    def _leave(self) -> None:
        self._is_open = False
        self.transport = None
        self._reader = FrameReader(0)
        self._count_unfinished(0)
        self.client_info.leave()
        self._server.left(self)
        self._node.clients.disconnected()

    # Taking what came

    def _take(self, frames: list[Frame]) -> None:
        if not self._handler.is_handshake_done and self._is_no_client(frames):
            return
        self._is_pipelining = len(frames) > 1
        coming = iter(frames)
        take = self._handler.take
        try:
            for kind, frame_id, body in coming:
                take(kind, frame_id, body)
                if not self._is_reading:
                    self._held_back.extend(coming)
        except ProtocolViolation as violation:
            self.hang_up(violation)

    def _is_no_client(self, frames: list[Frame]) -> bool:
        """Whether these first frames are not for the conversation with a client."""
        first_bytes = len(frames[0][2]) if frames else self._reader.unfinished_bytes
        if first_bytes > HANDSHAKE_BYTES_MAX:
            self.hang_up(
                ProtocolViolation(
                    f"the first frame is longer than {HANDSHAKE_BYTES_MAX} bytes: send HELLO first"
                )
            )
            return True
        return bool(frames) and (self._is_of_a_node(frames) or self._is_one_too_many())

    def _is_of_a_node(self, frames: list[Frame]) -> bool:
        """Whether this is another node and not a client: then the connection is handed over."""
        peers, transport = self._node.peers, self.transport
        if peers is None or transport is None:
            return False
        kind, frame_id, body = frames[0]
        if kind == PEER_HELLO:
            self._leave()
            peers.accept(transport, body)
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

    def _is_one_too_many(self) -> bool:
        """Whether no file descriptor is left for it: then it is sent away to another node.

        This is decided only after its first frame, or a while of silence: it may be another node,
        and nodes must reach each other.
        """
        if not self._is_open or self._node.files.admit("native"):
            return False
        self.hang_up(
            Overloaded("connections: this node has as many as it may: ask another, or ask later")
        )
        return True

    @property
    def _is_choked(self) -> bool:
        return self.is_slow or self._under_way > WRITES_UNDER_WAY_MAX

    def _reconsider_reading(self) -> None:
        if self._is_choked:
            if self._is_reading and self.transport is not None:
                self._is_reading = False
                self.transport.pause_reading()
        elif not self._is_reading and not self._is_resuming:
            # Not at once: an entry may be half answered, and no frame is taken before it is whole.
            self._is_resuming = True
            asyncio.get_running_loop().call_soon(self._resume)

    def _resume(self) -> None:
        self._is_resuming = False
        if self.transport is None or self._is_choked:
            return
        self._is_reading = True
        self.transport.resume_reading()
        frames, self._held_back = self._held_back, []
        self._take(frames)

    def write_began(self) -> None:
        """A write is on its way to the log."""
        self._under_way += 1
        if self._under_way > WRITES_UNDER_WAY_MAX:
            self._reconsider_reading()

    def write_ended(self) -> None:
        """A write has been answered."""
        self._under_way -= 1
        assert self._under_way >= 0, "a write was answered twice"
        if not self._is_reading:
            self._reconsider_reading()

    # Signs of life

    def ping(self, ping_id: int = 0) -> None:
        """Ask the client to say something."""
        self._excuse()
        if self._handler.is_handshake_done:
            self.send(wire.PING, ping_id)

    def look(self) -> None:
        """Ping it if it is silent, and drop it if it is half-open.

        A connection with a session is not dropped: the lease decides.
        """
        if not self._handler.is_handshake_done:
            if self._is_one_too_many():
                return
            try:
                # only now: another node would have spoken
                self.client_info.count_as_unauthenticated()
            except Overloaded as error:
                self.hang_up(error)
            if self._node.clock() - self._opened_ns > wire.DEADLINE_MS * 1_000_000:
                self.abort()
                return
        self._excuse()
        silent_ns = self._node.clock() - self.last_contact_ns
        if silent_ns > wire.DEADLINE_MS * 1_000_000 and not self._handler.session:
            log.info("closing a connection that was silent for %.1f s", silent_ns / 1e9)
            self.abort()
        elif silent_ns > SILENT_MS * 1_000_000:
            self.ping()

    def _excuse(self) -> None:
        """Count other signs of life while what it says lies unread by our own choice."""
        if self._is_reading or self.transport is None:
            return
        unsent = self.transport.get_write_buffer_size()
        if not self.is_slow or unsent < self._unsent:
            self.last_contact_ns = self._node.clock()
        self._unsent = unsent

    def session_moved(self) -> None:
        """Another connection holds its session now."""
        self._handler.session_moved()

    def session_expired(self) -> None:
        """Its session was silent for a whole lease."""
        self._handler.session_expired()

    def superseded(self, record: Record, by: int) -> None:
        """Another session took over what its own had registered."""
        if by != record.instance.incarnation:  # or it is the same provider, in a new session
            holding = wire.Holding(record.instance.service, record.instance.id, by)
            self.send(wire.SUPERSEDED, 0, wire.encode(holding))

    # Out

    def send(self, kind: int, frame_id: int, body: bytes = b"") -> None:
        """Write one frame, unless the connection is over."""
        transport = self.transport
        if transport is None or not self._is_open:
            return
        if not (self.is_tls or self._is_pipelining or self._outbox):
            transport.write(encode_frame(kind, frame_id, body))
            return
        # A call of the transport costs more than most answers do, above all by TLS.
        if not self._outbox:
            self._server.flush_soon(self)
        self._outbox += encode_frame(kind, frame_id, body)
        if len(self._outbox) >= _RECORD_BYTES:
            self.flush()

    def flush(self) -> None:
        """Write the frames that have waited for each other."""
        frames, self._outbox = self._outbox, bytearray()
        if frames and self.transport is not None and not self.transport.is_closing():
            self.transport.write(frames)

    def fault(self, frame_id: int, error: WaypostError) -> None:
        """Say why a request failed, or with an id of 0 why the connection ends."""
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
        """Tell the client why, and read no more.

        Only this side is shut: closing it whole while the client still sends would reset the
        connection, and the client might never read why (RFC 9112, section 9.6).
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
        except (OSError, NotImplementedError):  # it is broken already; TLS cannot shut one side
            transport.close()
        asyncio.get_running_loop().call_later(LINGER_S, transport.abort)

    def going(self, *, is_stopping: bool, to: str = "") -> None:
        """Tell the client to move, if possible ``to`` that address.

        If the node stops, its sessions have done nothing wrong.
        """
        self.is_going_away = True
        self._is_leaving = is_stopping
        self.send(wire.GOING, 0, wire.encode(to) if to else b"")

    def close(self) -> None:
        """Close the connection, after what is buffered."""
        self.flush()
        if self.transport is not None:
            self.transport.close()

    def abort(self) -> None:
        """Drop the connection and what is buffered for it."""
        if self.transport is not None:
            self.transport.abort()
