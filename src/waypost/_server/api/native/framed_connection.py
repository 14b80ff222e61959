"""Send frames on one native connection, and control the flow in both directions.

The connection stops reading while the client is not reading its responses or has too many writes in
flight, which bounds the memory that one client can use. Such a pause does not count as client
inactivity.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Final

from waypost._base.protocol.native import wire
from waypost._base.protocol.native.frames import Frame, encode_frame
from waypost._server.catalog.access.advice import OperationDenied
from waypost._server.registry.auth.connections import ClientInfo
from waypost._server.registry.auth.principals import IdentityExpired
from waypost._server.registry.auth.unread import WRITE_BUFFER_BYTES, write_to_tls
from waypost._server.registry.node import Node, Promptness
from waypost._server.runtime.scheduler import Priority, scheduler
from waypost.errors import Denied, Unauthenticated, WaypostError

# How long a closing connection stays open so that the client can read the final error. One second
# is longer than a typical network round trip.
LINGER_S: Final = 1.0

# The number of in-flight writes above which the connection stops reading. The limit bounds the
# memory that one client can use, and is high enough for clients that pipeline many writes.
WRITES_UNDER_WAY_MAX: Final = 1_024

# The idle time after which the server pings a client, or repeats an unanswered ping. Connections
# are checked once a second, so an idle client receives a ping every three seconds. With a longer
# time, the client or the timer of its lease would send a ping first, which costs more.
SILENT_MS: Final = 2_500

# A node with more connections is crowded. It does not call itself prompt, and does not offer
# CONTACT to further clients. After one short stall, their questions would delay its recovery, and
# their handshakes would stall the other nodes too.
UNCROWDED_CONNECTIONS_MAX: Final = 200

_FRAME_BYTES: Final = 128  # The approximate memory of a small request that waits to be handled.

# The maximum payload of a TLS record. Buffered frames are flushed at this size, because a larger
# write would not be more efficient.
_TLS_RECORD_BYTES: Final = 16 << 10

# The frames that a provider needs to stay registered. They do not wait behind reads.
_URGENT_KINDS: Final = frozenset(
    (wire.HELLO, wire.ATTACH, wire.WRITE, wire.PING, wire.PONG, wire.CONTACT, wire.AGENT_REPORT)
)


def is_crowded(node: Node) -> bool:
    return node.clients.connections > UNCROWDED_CONNECTIONS_MAX


def promptness_for_clients(node: Node) -> Promptness:
    """Return what a node tells its clients. Those of a crowded leader still leave it early."""
    if is_crowded(node):
        return Promptness(is_prompt=False, is_leading=node.promptness.is_leading)
    return node.promptness


class FramedConnection(asyncio.Protocol, ABC):
    """The part of a native connection through which requests, sessions and watches respond.

    Reading pauses while any of three conditions holds: the write buffer is full (``is_slow``), a
    task is building a large response (``_is_building``), or too many writes are in flight. Frames
    that have already arrived wait in ``_held_back``. Once no condition holds, ``_resume`` handles
    those frames in a later time slice, and reading continues.

    Outgoing frames are either written at once, or collected in ``_outbox`` until ``flush``.
    """

    __slots__ = (
        "_clock",
        "_held_back",
        "_is_building",
        "_is_open",
        "_is_pipelining",
        "_is_reading",
        "_is_resuming",
        "_last_buffer_size",
        "_outbox",
        "_pinged_ns",
        "_scheduler",
        "_writes_in_flight",
        "addresses",
        "client_info",
        "echoed",
        "is_slow",
        "is_tls",
        "last_contact_ns",
        "promptness",
        "transport",
        "unsent_going",
        "was_reset",
    )

    def __init__(self, clock: Callable[[], int]) -> None:
        self._clock = clock
        self._scheduler = scheduler()
        # The frames that wait for reading to resume or for a time slice, in order.
        self._held_back: list[Frame] = []
        self._writes_in_flight = 0

        # True from the start of the connection until `hang_up`, a handover or its loss.
        self._is_open = False

        self._is_building = False
        self._is_reading = True
        self._is_resuming = False  # True while a call of `_resume` is scheduled.
        # The write buffer's size when `_extend_idle_deadline` last checked it.
        self._last_buffer_size = 0
        self._outbox = bytearray()

        # True if the most recently received chunk contained several requests. In that case,
        # responses are buffered and sent together.
        self._is_pipelining = False

        self.client_info: ClientInfo
        self.transport: asyncio.Transport | None = None
        self.is_tls = False

        # True while the write buffer is full, because the client reads too slowly.
        self.is_slow = False

        self.was_reset = False  # True if the connection ended with an error.
        self.last_contact_ns = clock()
        self._pinged_ns = self.last_contact_ns
        self.echoed = 0  # The latest nonzero ping id that the client returned in a PONG frame.
        self.addresses: tuple[str, ...] = ()  # The node addresses that the client has received.
        self.promptness = Promptness()  # What the client has been told about this node.
        # The body of a GOING frame ("move to another node") to send after the handshake. Before
        # HELLO, the other side could be a node or an agent's tunnel, which would mistake GOING for
        # the response to its first frame.
        self.unsent_going: bytes | None = None

    @abstractmethod
    def _take(self, frames: list[Frame]) -> None:
        """Handle frames until reading is paused or the time slice ends, and hold back the rest."""

    # Flow control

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

    @property
    def _needs_backpressure(self) -> bool:
        return self.is_slow or self._is_building or self._writes_in_flight > WRITES_UNDER_WAY_MAX

    def _update_reading(self) -> None:
        """Pause reading if backpressure is needed, and otherwise schedule its resumption."""
        if self._needs_backpressure:
            if self._is_reading and self.transport is not None:
                self._is_reading = False
                self.transport.pause_reading()
        elif not self._is_reading:
            # Do not resume immediately. The caller may be in the middle of sending the responses
            # for a log entry, and must finish before any new frame is handled.
            self._resume_soon()

    def _resume_soon(self) -> None:
        """Schedule ``_resume``, with the priority of the first waiting frame."""
        if self._is_resuming:
            return

        self._is_resuming = True
        priority = Priority.URGENT
        if self._held_back:
            next_kind, _, _ = self._held_back[0]
            if next_kind not in _URGENT_KINDS:
                priority = Priority.INPUT
        self._scheduler.defer(self._resume, priority, self.client_info.account)

    def _resume(self) -> None:
        self._is_resuming = False
        if self.transport is None or self._needs_backpressure:
            return

        frames = self._held_back
        self._held_back = []
        if not self._is_reading:
            self._is_reading = True
            self.transport.resume_reading()
        self._take(frames)

    def wait_for(self, task: asyncio.Task[None]) -> None:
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
        """Count a registry write as in flight, and pause reading if there are too many."""
        self._writes_in_flight += 1
        if self._writes_in_flight > WRITES_UNDER_WAY_MAX:
            self._update_reading()

    def write_ended(self) -> None:
        """Record that a registry write has its result, and resume reading if possible."""
        self._writes_in_flight -= 1
        assert self._writes_in_flight >= 0, "A write must complete only once."
        if not self._is_reading:
            self._update_reading()

    # Liveness

    def ping(self, ping_id: int = 0) -> None:
        """Send a PING frame. The client returns ``ping_id`` in its PONG frame.

        An ordinary ping has the id 0, and is skipped while a recent ping is unanswered. TCP will
        still deliver the earlier ping, and repeating it would add load when the node is too busy.
        """
        self._extend_idle_deadline()
        now_ns = self._clock()
        is_unanswered = self._pinged_ns > self.last_contact_ns
        is_recent = self._pinged_ns > now_ns - SILENT_MS * 1_000_000
        if ping_id or not (is_unanswered and is_recent):
            self._pinged_ns = now_ns
            self.send(wire.PING, ping_id)

    def _extend_idle_deadline(self) -> None:
        """Reset the idle timer if this node has paused reading from the client.

        If reading was paused because the client reads its responses too slowly, only reset the
        timer if the write buffer has shrunk since the last check.
        """
        if self._is_reading or self.transport is None:
            return

        buffer_size = self.transport.get_write_buffer_size()
        if not self.is_slow or buffer_size < self._last_buffer_size:
            self.last_contact_ns = self._clock()
        self._last_buffer_size = buffer_size

    # Sending

    def send(self, kind: int, frame_id: int, body: bytes = b"") -> None:
        """Send one frame, or do nothing if the connection is closed."""
        transport = self.transport
        if transport is None or not self._is_open:
            return

        # With TLS, frames are buffered so that they can share one TLS record. The exception is a
        # small response to the last write in flight, which is unlikely to be followed by others.
        if self.is_tls:
            is_last_write_response = kind == wire.OUTCOMES and not self._writes_in_flight
            needs_no_buffering = is_last_write_response and len(body) < _TLS_RECORD_BYTES
        else:
            needs_no_buffering = True

        if needs_no_buffering and not (self._is_pipelining or self._outbox):
            transport.write(encode_frame(kind, frame_id, body))
            if self.is_slow:
                self._count_unread()
            return

        # Buffer the frame so that several frames are sent together. Writing to the transport is
        # more expensive than building a typical response, especially with TLS.
        if not self._outbox:
            self._scheduler.call_together(self.flush)
        self._outbox += encode_frame(kind, frame_id, body)
        if len(self._outbox) >= _TLS_RECORD_BYTES:
            self.flush()

    def flush(self) -> None:
        # This is a hot path: one change to a service calls it for every watcher. The usual case
        # therefore calls no helper functions.
        frames = self._outbox
        self._outbox = bytearray()
        transport = self.transport
        if frames and transport is not None and not transport.is_closing():
            if len(frames) > WRITE_BUFFER_BYTES and self.is_tls:
                write_to_tls(transport, frames)
            else:
                transport.write(frames)
            if self.is_slow:
                self._count_unread()

    def note_error(self, error: WaypostError) -> None:
        """Add an error to the access log if it concerns the client's permissions."""
        if isinstance(error, Denied):
            operation = error.operation if isinstance(error, OperationDenied) else error.message
            self.client_info.note("denied", operation)
        elif isinstance(error, Unauthenticated):
            self.client_info.note_refusal(error)

    def fault(self, frame_id: int, error: WaypostError) -> None:
        """Send an error for a request, or for the whole connection if ``frame_id`` is 0."""
        self.note_error(error)

        # For an authentication error, the fault's ``field`` carries the cluster id instead.
        field = error.cluster if isinstance(error, Unauthenticated) else getattr(error, "field", "")
        if isinstance(error, IdentityExpired) and error.is_replaced:
            field = wire.REPLACED
        retry_after = getattr(error, "retry_after", 0.0)
        fault = wire.Fault(error.code, error.message, field, retry_after)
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
        self.client_info.is_dropped = True
        self._held_back.clear()

        try:
            transport.write_eof()
        except OSError, NotImplementedError:
            # Close the transport completely. Half-close failed because the connection is broken or
            # uses TLS.
            transport.close()
        asyncio.get_running_loop().call_later(LINGER_S, transport.abort)

    def close(self) -> None:
        self.flush()
        if self.transport is not None:
            self.transport.close()

    def abort(self) -> None:
        """Close the connection immediately, discarding any buffered data."""
        if self.transport is not None:
            self.client_info.is_dropped = True
            self.transport.abort()
