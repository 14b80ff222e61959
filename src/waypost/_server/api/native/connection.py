"""Accept one native connection, pass its frames to ``handler``, and detect a dead client.

The first frame must not exceed ``HANDSHAKE_BYTES_MAX`` and must arrive within ``wire.DEADLINE_MS``.
It also shows whether the connection belongs to a client, another node or an agent's tunnel.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from typing import Final, cast

from waypost._base.decoding import UNDECODABLE
from waypost._base.protocol.check_validation import validate_node
from waypost._base.protocol.health_checks import NodeEntry
from waypost._base.protocol.native import agent_wire, wire
from waypost._base.protocol.native.frames import (
    HANDSHAKE_BYTES_MAX,
    Frame,
    FrameReader,
    encode_frame,
)
from waypost._base.protocol.native.standing import STANDING_INTERVAL_S
from waypost._server.api.native.agent_requests import AgentApis
from waypost._server.api.native.framed_connection import (
    SILENT_MS,
    FramedConnection,
    promptness_for_clients,
)
from waypost._server.api.native.handler import RequestHandler
from waypost._server.features.agents.sessions import ForwardingAgent
from waypost._server.features.container import Features
from waypost._server.registry.auth.connections import NATIVE
from waypost._server.registry.auth.limits import UNFINISHED
from waypost._server.registry.auth.principals import identity_namespace
from waypost._server.registry.namespaces import AgentDefault
from waypost._server.registry.node import Node
from waypost._server.runtime.scheduler import Priority
from waypost._server.transport.peer_frames import BOOTSTRAP, BOOTSTRAP_RESPONSE, CLAIM, PEER_HELLO
from waypost.errors import Invalid, Overloaded, ProtocolViolation, WaypostError
from waypost.model import validate_namespace
from waypost.model._limits import REQUEST_BYTES_MAX

log = logging.getLogger("waypost.api.native")

# How long a STANDING request keeps a connection open without HELLO. A deployed program sends one at
# regular intervals, to ask whether a later deploy has stopped it. The limit is three intervals,
# because a busy program may be late.
_STANDING_IDLE_NS: Final = 3 * STANDING_INTERVAL_S * 1e9


class NativeConnection(FramedConnection):
    """The server side of one native-protocol connection.

    The base class has the state of the flow control. The connection is in one of three states:

    - Normally, ``data_received`` passes the frames to ``_take``, which handles them at once.
    - If the time slice ends, the remaining frames wait in ``_held_back``. ``_resume_soon`` sets
      ``_is_resuming``, and has them passed to ``_take`` in a later slice.
    - While reading is paused (``_is_reading`` is false), frames also wait in ``_held_back``. The
      base class pauses it if the client causes too much work, and later resumes in the same way.
    """

    __slots__ = (
        "_agent_apis",
        "_is_node_stopping",
        "_node",
        "_on_close",
        "_on_open",
        "_opened_ns",
        "_reader",
        "_registry",
        "_unfinished_bytes",
        "handler",
        "is_going_away",
    )

    def __init__(
        self,
        node: Node,
        features: Features,
        agent_apis: AgentApis,
        *,
        on_open: Callable[[NativeConnection], None],
        on_close: Callable[[NativeConnection], None],
    ) -> None:
        """Create a connection. ``on_close`` is also called if another protocol takes it over."""
        super().__init__(node.clock)
        self._node = node
        self._registry = features.registry
        self._agent_apis = agent_apis
        self._on_open = on_open
        self._on_close = on_close
        self._reader = FrameReader(REQUEST_BYTES_MAX)

        # The size of the incomplete frame that counts toward the client's limit.
        self._unfinished_bytes = 0

        self._opened_ns = self.last_contact_ns
        self._is_node_stopping = False
        self.is_going_away = False  # True if the client has been asked to move to another node.
        self.handler = RequestHandler(self, node, features, agent_apis)

    # asyncio callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self._is_open = True
        self.is_tls = transport.get_extra_info("ssl_object") is not None
        self.client_info = self._registry.connection_tracker.enter_by(NATIVE, transport)
        self._on_open(self)
        self._node.clients.connected()

    def data_received(self, data: bytes) -> None:
        if not self._is_open:
            return  # The connection is closing, so further input is ignored.

        self.last_contact_ns = self._node.clock()
        try:
            frames = self._reader.feed(data)
        except ProtocolViolation as violation:
            self.hang_up(violation)
            return

        if not self._is_reading:  # Reading is paused, so the frames wait until it resumes.
            self._held_back += frames
        elif self._held_back:
            # Earlier frames are still waiting for a time slice, so read no more until then.
            self._held_back += frames
            self._is_reading = False
            assert self.transport is not None
            self.transport.pause_reading()
        elif self.handler.is_handshake_done:
            self._take(frames)
        else:
            is_diverted = self._divert_first_frames(frames)
            if not is_diverted:
                self._take(frames)

        has_size_changed = self._reader.unfinished_bytes != self._unfinished_bytes
        if has_size_changed and self.handler.is_handshake_done:
            self._count_unfinished()

    def _count_unfinished(self) -> None:
        """Count an incomplete frame toward the client's memory limit, and hang up if it is full."""
        self._unfinished_bytes = self._reader.unfinished_bytes
        try:
            self.client_info.set_bytes(UNFINISHED, self._unfinished_bytes)
        except Overloaded as error:
            self._reader = FrameReader(0)  # This frees the buffered input.
            self.hang_up(error)

    def resume_writing(self) -> None:
        super().resume_writing()
        self.handler.catch_up()

    def eof_received(self) -> bool:
        """Return False to let asyncio close the transport now, or True to close it later."""
        if not self._must_defer_close():
            return False
        self._scheduler.defer(self._close_when_handled, Priority.INPUT)
        return True

    def _close_when_handled(self) -> None:
        if self._must_defer_close():
            self._scheduler.defer(self._close_when_handled, Priority.INPUT)
        else:
            self.close()

    def _must_defer_close(self) -> bool:
        """Return True if the time slice is used up, or if frames are waiting for the next one."""
        if self.transport is None or self.is_tls:
            return False  # A TLS transport always closes itself.
        has_waiting_frames = bool(self._held_back) and self._is_resuming
        return not self._scheduler.has_time() or has_waiting_frames

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_open = False
        self.transport = None
        self.was_reset = exc is not None
        self.client_info.note_end(exc, has_unsent_data=self.is_slow)
        self._held_back.clear()
        self._scheduler.call(self._release, Priority.INPUT)

    def _release(self) -> None:
        """Release the connection's resources and start the session's grace period."""
        self._leave()
        self.handler.end(is_node_leaving=self._is_node_stopping)

    def _leave(self) -> None:
        """Stop tracking the connection, because it has closed or another protocol takes it over."""
        self._is_open = False
        self.transport = None
        self._reader = FrameReader(0)  # This frees the buffered input.
        self.client_info.leave()
        self._on_close(self)
        self._node.clients.disconnected()

    # Receiving

    def _take(self, frames: list[Frame]) -> None:
        self._is_pipelining = len(frames) > 1  # The responses to several frames share one write.
        remaining = iter(frames)
        take = self.handler.take
        has_time = self._scheduler.has_time

        try:
            for frame in remaining:
                if not has_time():
                    self._held_back += (frame, *remaining)
                    self._resume_soon()
                    return
                take(*frame)
                if not self._is_reading:  # Handling the frame has paused reading.
                    self._held_back.extend(remaining)
                    self._count_unread()  # Waiting frames count toward a slow client's limit.
                    return
        except ProtocolViolation as violation:
            self.hang_up(violation)

    def _divert_first_frames(self, frames: list[Frame]) -> bool:
        """Reject a new connection or hand it over if necessary, and return True in that case.

        A connection is handed over if it comes from another cluster node or opens a tunnel. Return
        False if the frames are ordinary client requests.
        """
        if frames:
            _, _, body = frames[0]
            first_bytes = len(body)
        else:
            first_bytes = self._reader.unfinished_bytes
        if first_bytes > HANDSHAKE_BYTES_MAX:
            self.hang_up(
                ProtocolViolation(
                    f"The first frame exceeds {HANDSHAKE_BYTES_MAX} bytes. Send HELLO first."
                )
            )
            return True

        if not frames:
            return False
        if self._hand_over_peer(frames):
            return True
        if self._reject_if_full():
            return True
        return self._open_tunnel(frames[0])

    def _open_tunnel(self, frame: Frame) -> bool:
        """Pass the connection to another API if an agent asks for a tunnel.

        Return True if the frame was such a request, even if the request failed.
        """
        kind, frame_id, body = frame
        transport = self.transport
        if kind != wire.AGENT_TUNNEL or transport is None:
            return False

        try:
            tunnel = agent_wire.decode_agent_tunnel(body)
            agent = self._authorize_agent(tunnel)
            protocol = self._agent_apis.accept_tunnel(tunnel.api, agent, self.is_tls)
        except UNDECODABLE:
            self.abort()
        except WaypostError as error:
            self.hang_up(error)
        else:
            self._leave()
            transport.write(encode_frame(wire.PIECE, frame_id, wire.encode(b"")))
            transport.set_protocol(protocol)
            protocol.connection_made(transport)
        return True

    def _authorize_agent(self, tunnel: agent_wire.AgentTunnel) -> ForwardingAgent:
        """Return the agent that asks for a tunnel. Raise an error if it may not open one."""
        validate_node(NodeEntry(tunnel.name, tunnel.address))
        principal = self.client_info.authenticate_and_count(tunnel.token)

        namespace = validate_namespace(tunnel.namespace) if tunnel.namespace else ""
        default = AgentDefault(namespace or identity_namespace(principal), tunnel.default_hash)

        agent = ForwardingAgent(tunnel.name, tunnel.address, principal, default)
        agent.require_grant()
        return agent

    def _hand_over_peer(self, frames: list[Frame]) -> bool:
        """Handle a first frame from another cluster node. Return False for any other frame."""
        peers = self._node.peers
        transport = self.transport
        if transport is None:
            return False

        kind, frame_id, body = frames[0]
        if kind == PEER_HELLO:
            self._leave()
            peers.accept(transport, body)
            return True

        if kind == CLAIM:  # This is a one-way message, so the connection ends after it.
            with contextlib.suppress(*UNDECODABLE):
                peers.handle_claim(transport, body)
            self.abort()
            return True

        if kind == BOOTSTRAP:
            try:
                response = peers.handle_bootstrap(transport, body)
            except Invalid as error:
                self.hang_up(error)
            except UNDECODABLE:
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
        if not self._is_open or self._registry.files.admit("native"):
            return False
        self.hang_up(
            Overloaded(
                "This node has reached its connection limit. Try another node, or retry later."
            )
        )
        return True

    # Liveness

    def check_idle(self, now_ns: int) -> None:
        """Ping an idle client, and abort the connection if the client has stopped responding.

        A connection with a session stays open until the session's lease expires.
        """
        if not self.handler.is_handshake_done:
            self._check_before_handshake(now_ns)
            return

        self.report_promptness()
        if not self._is_reading:
            self._extend_idle_deadline()

        silent_ns = now_ns - self.last_contact_ns
        is_unresponsive = silent_ns > (SILENT_MS + wire.DEADLINE_MS) * 1_000_000
        if is_unresponsive and not self.handler.session.id:
            log.info("Closing a connection that has been idle for %.1f s.", silent_ns / 1e9)
            self.abort()
        elif silent_ns > SILENT_MS * 1_000_000:
            self.ping()

    def _check_before_handshake(self, now_ns: int) -> None:
        """Close a connection without HELLO if the node is full or the client takes too long."""
        if self._reject_if_full():
            return

        asked_ns = self.handler.standing_asked_ns
        if asked_ns is None:
            self._check_wait_for_hello(now_ns)
        elif now_ns - asked_ns > _STANDING_IDLE_NS:
            self.abort()  # A program that polls with STANDING needs no HELLO, but must keep asking.

    def _check_wait_for_hello(self, now_ns: int) -> None:
        try:
            # A cluster node would have sent its first frame by now, so count this connection as
            # an unauthenticated client.
            self.client_info.count_as_unauthenticated()
        except Overloaded as error:
            self.hang_up(error)  # This only half-closes the connection, so the deadline applies.

        if now_ns - self._opened_ns > wire.DEADLINE_MS * 1_000_000:
            self.abort()
        elif not self._is_reading:
            self._extend_idle_deadline()

    # Moving to other nodes

    def report_promptness(self) -> None:
        """Tell the client what has changed since the last report."""
        current = promptness_for_clients(self._node)
        if current == self.promptness or not self.handler.is_handshake_done:
            return

        if current.is_prompt != self.promptness.is_prompt:
            self.send(wire.PROMPT, 0, wire.encode(current.is_prompt))
        if current.is_leading != self.promptness.is_leading:
            self.send(wire.LEADING, 0, wire.encode(current.is_leading))
        self.promptness = current

    def send_addresses(self, addresses: tuple[str, ...]) -> None:
        """Replace the client's list of nodes."""
        if self.handler.is_handshake_done:
            self.addresses = addresses
            self.send(wire.NODES, 0, wire.encode(addresses))

    @property
    def can_move(self) -> bool:
        """Whether the client can be asked to move to another node.

        A program that polls with STANDING cannot move, because it asks every node.
        """
        return not self.is_going_away and self.handler.standing_asked_ns is None

    def ask_to_move(self, *, is_stopping: bool, to: str = "") -> None:
        """Ask the client to reconnect to another node, preferably at the address ``to``.

        Pass ``is_stopping=True`` if this node is shutting down. The session's grace period then
        does not start when the connection closes.
        """
        self.is_going_away = True
        self._is_node_stopping = is_stopping

        body = wire.encode(to) if to else b""
        if self.handler.is_handshake_done:
            self.send(wire.GOING, 0, body)
        elif self.handler.standing_asked_ns is not None:
            self.close()  # The program already asks all other nodes.
        else:
            self.unsent_going = body  # The handler sends it after the handshake.
