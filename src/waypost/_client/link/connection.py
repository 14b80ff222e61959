"""A native-protocol connection to one registry node.

Frames that are sent during one event loop iteration are written to the transport together.
Responses can arrive in any order, and are matched to requests by id.

Every request completes, either with a response or with ``Unavailable`` when the connection closes.
Writes can outlive a connection, and ``write_sender`` retries them. ``request`` allows at most
``UNDER_WAY_MAX`` requests in flight.

A periodic check pings a quiet node. If the node stays silent, the check first calls ``on_silent``,
so that the client can try another node, and later closes the connection. While a request waits, the
check also questions the node, which can lead to ``on_late``. ``liveness`` decides when.
"""

import asyncio
import os
import secrets
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Final, cast

from waypost._base.decoding import UNDECODABLE
from waypost._base.installation import __version__
from waypost._base.net.host_names import server_names
from waypost._base.net.os_errors import failure_reason
from waypost._base.net.round_trip import round_trip_s
from waypost._base.net.silence import silence_timeout
from waypost._base.os.forks import after_fork
from waypost._base.protocol.access.addresses import Address
from waypost._base.protocol.access.connection_string import ConnectionString, add_advice
from waypost._base.protocol.access.credentials import note_real_host
from waypost._base.protocol.missing_sites import MissingSites
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.frames import FrameReader, encode_frame
from waypost._client.link.liveness import Liveness
from waypost._client.link.login import Login, ReplacedToken
from waypost._client.link.node_tls import (
    SlowHandshake,
    WrongRegistry,
    connect_to_node,
    is_own_operator,
)
from waypost.errors import (
    ERRORS_BY_CODE,
    Invalid,
    Overloaded,
    ProtocolViolation,
    TokenExpired,
    TooStale,
    Unauthenticated,
    Unavailable,
    WaypostError,
    with_cause,
)

# The most requests in flight. Further ones wait, because the node would refuse them. The rest of
# the node's limit is for the few requests without flow control, such as a login.
UNDER_WAY_MAX: Final = wire.TASKS_MAX - 4

ID_MAX: Final = 2**32 - 1  # The largest frame id that fits the 32-bit field of the frame header.

# The factor by which the connect timeout is multiplied for TLS connections. When a node fails, all
# of its clients reconnect at the same time, and their TLS handshakes queue up on the remaining
# nodes. The longer timeout lets a client wait for its turn instead of starting over.
TLS_TIMEOUT_FACTOR: Final = 3

_HELLO_MAX_S: Final = 1.0  # A longer wait is a stall, and says nothing about the node's distance.

_HTTP_PORT: Final = (
    "That is an HTTP port, but this client uses the native protocol. Connect to the native port, "
    "which is 8300 by default."
)
_AGENT: Final = f"waypost-python/{__version__}"
_EVENTS: Final = frozenset(
    (
        wire.SNAPSHOT,
        wire.CHANGES,
        wire.BOOKMARK,
        wire.WEIGHTS,
        wire.WHICH,
        wire.RULE,
        wire.RULES,
        wire.CALLS,
        wire.CONFIRM,
    )
)
_ACKNOWLEDGMENTS: Final = frozenset((wire.PONG, wire.SEEN))

# The frames whose wait does not make the client question its node: those without a response, and
# the questions themselves.
_NOT_TIMED: Final = _ACKNOWLEDGMENTS | {wire.UNWATCH, wire.CHOICE, wire.PING, wire.CONTACT}

# A callback for watch events, which receives the frame kind, the watch id and the body.
FrameHandler = Callable[[int, int, bytes], None]

# A callback for write responses, which receives the connection, frame kind, id and body.
OnWritten = Callable[["NodeConnection", int, int, bytes], None]


class ClientOrigin:
    """A client's id, credentials and frame counter, shared by all of its connections.

    The registry deduplicates writes by client id and frame id, so a frame id must never be reused,
    even on another connection.
    """

    __slots__ = ("_last_id", "client", "login", "registry")

    def __init__(self, registry: ConnectionString | None = None) -> None:
        """Generate a client id. ``registry`` provides the token to authenticate with, if any."""
        self.client = secrets.token_urlsafe(12)
        self.registry = registry
        self.login = Login()
        self._last_id = 0

    def next_id(self) -> int:
        """Return a frame id that this client has not used before."""
        assert self._last_id < ID_MAX, (
            "The client has used all 2**32 - 1 frame ids. Open a new client."
        )
        self._last_id += 1
        return self._last_id


class NodeConnection(asyncio.Protocol):
    """The client side of one connection. Create it with ``open_connection``.

    The connection is open from ``connection_made`` until ``_why`` holds a reason for closing.
    ``close`` sends the queued frames first, ``abort`` discards them, and ``retire`` closes the
    connection once the outstanding responses have arrived.
    """

    def __init__(self, address: Address, origin: ClientOrigin) -> None:
        loop = asyncio.get_running_loop()
        self.address = address

        # The connection string as it was when this connection was opened.
        self.registry = origin.registry

        self.next_id = origin.next_id
        self.opened_at = loop.time()

        # A future that resolves to the close reason when the connection closes.
        self.closed: asyncio.Future[str] = loop.create_future()

        # The lease of the session that this connection keeps alive, or 0 if there is none.
        self.lease_ms = 0

        # Information from the node

        # The node's response to the handshake. The attribute does not exist until it arrives.
        self.welcome: wire.Welcome

        self.hello_s = 0.0  # How long the node took to respond to HELLO.

        self.is_going_away = False  # Whether the node has asked the client to move to another node.

        # The address of a less loaded node, if this node recommended one.
        self.redirect_address = ""

        # Callbacks, which the users of the connection replace
        self.on_response: Callable[[], None] = _ignore  # Set by `open_connection`.
        self.on_data: Callable[[], None] = _ignore
        self.on_event: FrameHandler = _ignore
        self.on_key_event: FrameHandler = _ignore
        self.on_written: OnWritten = _ignore
        self.on_silent: Callable[[], None] = _ignore
        self.on_late: Callable[[], None] = _ignore
        self.on_going: Callable[[], None] = _ignore
        # Called with the addresses that the node advertises.
        self.on_nodes: Callable[[tuple[str, ...]], object] = _ignore
        # Called when another connection has taken over the session.
        self.on_moved: Callable[[], None] = _ignore
        # Called when another process has registered the id of one of the session's instances.
        self.on_superseded: Callable[[wire.Holding], None] = _ignore

        # The socket
        self._loop = loop
        self._transport: asyncio.Transport | None = None
        # A copy of the socket's address, because a task may ask after the transport is gone.
        self._local_address: tuple[str, int] = ("", 0)

        self._reader = FrameReader(wire.RESPONSE_BYTES_MAX)
        self._liveness = Liveness(self.opened_at)
        self._check_timer: asyncio.TimerHandle | None = None
        self._late_since: float | None = None  # Limits ``on_late`` to one call for each silence.
        self._contact: asyncio.Future[bytes] | None = None  # The unanswered CONTACT, if any.
        self._is_retiring = False
        self._why = ""  # Why the connection is closing or closed, or "" before that.

        # Requests that wait for a response
        self._requests: dict[int, asyncio.Future[bytes]] = {}

        # The futures in `_requests` that belong to drain requests.
        self._drains: set[asyncio.Future[bytes]] = set()

        self._write_ids: set[int] = set()
        self._request_slots = asyncio.Semaphore(UNDER_WAY_MAX)

        # Frames that wait to be written to the socket
        self._outbox: list[bytes] = []
        self._is_flush_scheduled = False
        self._before_flush: Callable[[], None] = _ignore
        self._can_send = asyncio.Event()
        self._can_send.set()

    # Requests

    async def request(self, kind: int, body: bytes = b"") -> bytes:
        """Send a request and return the response body, or raise the error that the node sent."""
        async with self._request_slots:
            await self._can_send.wait()
            return await self.start_request(kind, body)

    async def fence(self) -> None:
        """Wait until all frames that the node has sent so far have been processed."""
        await self.request(wire.PING)

    def start_request(self, kind: int, body: bytes = b"") -> asyncio.Future[bytes]:
        """Send a request without flow control, and return a future for the response body."""
        future: asyncio.Future[bytes] = self._loop.create_future()
        if not self.is_open:
            future.set_exception(self._closed_error())
            return future

        request_id = self.next_id()
        self._requests[request_id] = future
        future.add_done_callback(lambda _: self._requests.pop(request_id, None))
        if kind == wire.DRAIN:
            self._drains.add(future)
            future.add_done_callback(self._drains.discard)
        self.send_frame(kind, request_id, body)
        return future

    def send_write(self, write_id: int, body: bytes, kind: int = wire.WRITE) -> None:
        """Send a write request. The response is passed to the ``on_written`` callback."""
        if self.is_open:
            self._write_ids.add(write_id)
            self.send_frame(kind, write_id, body)

    def send_frame(self, kind: int, frame_id: int, body: bytes = b"") -> None:
        """Queue a frame for sending, or drop it if the connection is closed."""
        if self.is_open:
            self._outbox.append(encode_frame(kind, frame_id, body))
            self._schedule_flush()
            if kind not in _ACKNOWLEDGMENTS:
                self._expect_data()
            if kind not in _NOT_TIMED and self._liveness.note_request(frame_id, self._loop.time()):
                self._schedule_check()

    # State and closing

    @property
    def is_open(self) -> bool:
        """Whether the connection is established and not closing."""
        return self._transport is not None and not self._why

    @property
    def has_pending_drain(self) -> bool:
        return self.is_open and bool(self._drains)

    @property
    def is_silent(self) -> bool:
        """Whether a response to a ping is overdue."""
        return self._liveness.is_silent(self._loop.time())

    @property
    def is_late(self) -> bool:
        """Whether a request has waited, and the node has ignored a ping or has lost its peers."""
        return self._liveness.is_late(self._loop.time())

    @property
    def is_leader(self) -> bool:
        """Whether the node has last reported that it leads and is prompt."""
        return self._liveness.is_leader

    @property
    def round_trip_s(self) -> float:
        """The network's round-trip time at the last question, or 0 if it is unknown."""
        return self._liveness.round_trip_s

    @property
    def last_contact_at(self) -> float:
        """The event loop's time at which the node last sent data."""
        return self._liveness.last_received_at

    def decline_redirect(self) -> None:
        """Stay on this node if it has only recommended another node. Otherwise, do nothing."""
        if self.redirect_address:
            self.redirect_address = ""
            self.is_going_away = False

    def was_only_slow(self) -> None:
        """Double the time after which this node is considered unresponsive.

        The channel calls this method when a node that seemed to be down starts responding again.
        """
        self._liveness.double_silence_limit()

    @property
    def local_host(self) -> str:
        """The local IP address of this connection, which is the default host of instances."""
        host = self._local_address[0]
        # Debian maps the host name to 127.0.1.1, so normalize it.
        return "127.0.0.1" if host.startswith("127.") else host

    def close(self, why: str = "closed by this client") -> None:
        """Flush the queued frames and close the connection."""
        if self.is_open:
            assert self._transport is not None
            self._flush()
            self._why = why
            self._expect_data()  # If the node never reads the queued frames, the deadline applies.
            self._transport.close()

    def abort(self, why: str) -> None:
        if self._transport is not None:
            self._why = self._why or why
            self._transport.abort()

    def drop_in_child(self, null: int) -> None:
        """Release the socket in a forked child without affecting the parent's connection.

        ``null`` is an open file descriptor of /dev/null, which replaces the socket.
        """
        if self._transport is not None:
            os.dup2(null, self._transport.get_extra_info("socket").fileno(), inheritable=False)
            self._why = "inherited from the parent process"

    def wait_for_responses(self) -> asyncio.Future[list[bytes | BaseException]]:
        """Return a future that resolves when all pending requests have completed or failed."""
        return asyncio.gather(*self._requests.values(), return_exceptions=True)

    def retire(self, within_s: float) -> None:
        """Close the connection after the outstanding responses arrive, or after ``within_s``."""
        self._is_retiring = True
        self._loop.call_later(within_s, self.close, "switched to another node")
        self._close_if_retired()

    # asyncio.Protocol callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._local_address = transport.get_extra_info("sockname")
        _connections.add(self)

    def data_received(self, data: bytes) -> None:
        self._liveness.note_received(self._loop.time())
        self.on_data()
        self.on_response()

        try:
            for frame in self._reader.feed(data):
                self._handle_frame(*frame)
        except (ProtocolViolation, *UNDECODABLE) as error:
            is_http = data.startswith(b"HTTP/")
            self.abort(
                _HTTP_PORT if is_http else with_cause("The server violated the protocol", error)
            )

    def pause_writing(self) -> None:
        """Pause new requests, because the node is reading more slowly than the client writes."""
        self._can_send.clear()

    def resume_writing(self) -> None:
        self._can_send.set()

    def connection_lost(self, exc: Exception | None) -> None:
        if isinstance(exc, OSError):
            why = failure_reason(exc)
        else:
            why = str(exc or "closed by the registry")
        self._why = self._why or why
        self._transport = None
        if self._check_timer is not None:
            self._check_timer.cancel()

        self._can_send.set()
        self._write_ids.clear()
        for future in list(self._requests.values()):
            if not future.done():
                future.set_exception(self._closed_error())
        if not self.closed.done():
            self.closed.set_result(self._why)

    # Receiving

    def _handle_frame(self, kind: int, frame_id: int, body: bytes) -> None:
        if kind != wire.PING:  # The node chooses the ids of its pings.
            self._liveness.waiting_since.pop(frame_id, None)

        if kind in _EVENTS:
            self.on_event(kind, frame_id, body)
        elif kind == wire.KEY_CHANGES:
            self.on_key_event(kind, frame_id, body)
        elif kind == wire.OUTCOMES and frame_id in self._write_ids:
            self._write_ids.discard(frame_id)
            self.on_written(self, kind, frame_id, body)
            self._close_if_retired()
        elif kind == wire.PING:
            # Flush at once. A deferred flush needs another event loop iteration, which would cost
            # as much as handling the ping.
            self._outbox.append(encode_frame(wire.PONG, frame_id, body))
            self._flush()
        elif kind == wire.GOING:
            self.is_going_away = True
            self.redirect_address = wire.decode_text(body) if body else ""
            self.on_going()
        elif kind == wire.NODES:
            self.on_nodes(wire.decode_nodes(body))
        elif kind == wire.PROMPT:
            self._liveness.is_prompt = wire.decode_flag(body)
        elif kind == wire.LEADING:
            self._liveness.is_leader = wire.decode_flag(body)
        elif kind == wire.MOVED:
            self.on_moved()
        elif kind == wire.SUPERSEDED:
            self.on_superseded(wire.decode_holding(body))
        elif kind == wire.FAULT:
            self._handle_fault(frame_id, body)
        else:
            future = self._requests.get(frame_id)
            if future is not None and not future.done():
                future.set_result(body)
            self._close_if_retired()

    def _handle_fault(self, frame_id: int, body: bytes) -> None:
        """Pass an error to the request, write or watch that has its frame id."""
        error = error_of(wire.decode_fault(body))
        future = self._requests.get(frame_id)
        if future is not None:
            if not future.done():
                future.set_exception(error)
        elif frame_id in self._write_ids:
            self._write_ids.discard(frame_id)
            self.on_written(self, wire.FAULT, frame_id, body)
        elif frame_id == 0:  # The error concerns the whole connection.
            self.abort(error.message)
        else:
            self.on_event(wire.FAULT, frame_id, body)
            self.on_key_event(wire.FAULT, frame_id, body)
        self._close_if_retired()

    # Sending

    def flush_soon(self, prepare: Callable[[], None]) -> None:
        """Schedule a flush, and call ``prepare`` just before it, so that it can add more frames."""
        self._before_flush = prepare
        self._schedule_flush()

    def _schedule_flush(self) -> None:
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        prepare = self._before_flush
        self._before_flush = _ignore
        prepare()
        self._is_flush_scheduled = False

        transport = self._transport
        # uvloop rejects writes as soon as a transport fails, and calls connection_lost() later.
        if self._outbox and transport is not None and not (self._why or transport.is_closing()):
            self._liveness.last_sent_at = self._loop.time()
            transport.write(b"".join(self._outbox))
            if self._liveness.is_idle:
                # An idle client has just acknowledged a frame of the node, such as a ping. Its own
                # ping is now due later, so postpone the check instead of waking up for nothing.
                self._schedule_check()
        self._outbox.clear()

    # Liveness

    def keep_alive(self) -> None:
        """Start checking the node, at the intervals that it specified in the handshake."""
        waited_s = self._liveness.last_received_at - self._liveness.last_sent_at
        self.hello_s = min(waited_s, _HELLO_MAX_S)
        self._liveness.start(self.welcome, self._loop.time())
        self._check_liveness()

    def _check_liveness(self) -> None:
        """Act on the node's silence, send a ping if one is due, and schedule the next check."""
        liveness = self._liveness
        now = self._loop.time()
        liveness.discount_stall(now)

        if liveness.is_dead(now):
            self.abort(f"no data received for {now - self.last_contact_at:.1f} s")
            return
        if self.is_silent:
            self.on_silent()
        elif liveness.ignores_question(now) and self._late_since != self.last_contact_at:
            self._late_since = self.last_contact_at
            self.on_late()

        if liveness.needs_question(now):
            self._question(now)
        elif not (self._requests or self._write_ids or liveness.waiting_since):
            liveness.become_idle_if_safe(self.lease_ms)

        if liveness.needs_ping(now, self.lease_ms):
            liveness.last_ping_at = now
            self.send_frame(wire.PING, 0)
        self._schedule_check()

    def _question(self, now: float) -> None:
        """Test whether the node responds, and ask it whether it still reaches its peers."""
        liveness = self._liveness
        liveness.note_question(now)
        if self._transport is not None:
            liveness.round_trip_s = round_trip_s(self._transport.get_extra_info("socket"))

        liveness.last_ping_at = now
        self.send_frame(wire.PING, 0)
        if self.welcome.knows_contact and self._contact is None:
            self._contact = self.start_request(wire.CONTACT, wire.encode(self.welcome.node))
            self._contact.add_done_callback(self._take_contact)

    def _take_contact(self, response: asyncio.Future[bytes]) -> None:
        self._contact = None
        is_lost = response.exception() is None and response.result() == wire.encode(True)
        if is_lost and self._liveness.note_stranded(self._loop.time()):
            self.on_late()

    def _schedule_check(self) -> None:
        if self._check_timer is not None:
            self._check_timer.cancel()
        check_at = self._liveness.plan_next_check(self._loop.time())
        self._check_timer = self._loop.call_at(check_at, self._check_liveness)

    def _expect_data(self) -> None:
        """Record that the client waits for the node, so that an idle connection becomes busy."""
        liveness = self._liveness
        liveness.expects_data = True
        if liveness.is_idle:
            liveness.become_busy(self._loop.time())
            self._schedule_check()

    def _close_if_retired(self) -> None:
        are_requests_done = all(future.done() for future in self._requests.values())
        if self._is_retiring and are_requests_done and not self._write_ids:
            self.close("switched to another node")

    def _closed_error(self) -> Unavailable:
        why = self._why or "not connected"
        if not hasattr(self, "welcome"):  # The callers of open_connection() add the address.
            return Unavailable(why)
        return Unavailable(with_cause(f"The connection to {self.address} is closed", why))


async def open_connection(
    address: Address,
    timeout_s: float,
    origin: ClientOrigin,
    *,
    is_remembered: bool = False,
    on_response: Callable[[], None] = lambda: None,
) -> NodeConnection:
    """Connect to a node and perform the handshake.

    ``timeout_s`` limits the node's silence in each step after the name lookup. ``on_response`` is
    called when TLS has been established, and for all data that the connection ever receives.

    An address that ``is_remembered`` from an earlier process is used only with a fingerprint.

    Raises:
        Unavailable: The connection failed. The message is only the cause, which callers
            combine with the address.
        WaypostError: The node rejected the handshake.
    """
    registry = None if origin.registry is None else origin.registry.present()
    fingerprint = "" if registry is None else registry.fingerprint
    jwt_file = None if registry is None else registry.jwt_file
    if is_remembered and not fingerprint:  # The connection file has been replaced.
        raise Unavailable("a remembered address needs a fingerprint")

    connection = NodeConnection(address, origin)
    connection.registry = registry
    is_connected = asyncio.Event()  # Set once the TCP handshake is done.
    if fingerprint:
        timeout_s *= TLS_TIMEOUT_FACTOR

    try:
        addresses = await server_names().resolve(address.host)
        note_real_host(address.host)
        has_token = bool(
            registry and registry.token and not is_own_operator(registry.token, addresses)
        )
        async with silence_timeout(timeout_s) as silence:

            def note_connected() -> None:
                is_connected.set()
                silence.heard()

            def note_response() -> None:
                silence.heard()
                on_response()

            connection.on_response = note_response
            await connect_to_node(
                connection,
                addresses,
                address.port,
                fingerprint,
                note_connected,
                has_token=has_token,
            )
            if fingerprint:
                note_response()
            else:
                note_connected()

            if jwt_file is None:
                body = await _say_hello(connection, origin, registry.token if registry else "")
            else:
                body = await _log_in(connection, origin, jwt_file)
        connection.welcome = wire.decode_welcome(body)
    except TimeoutError:
        what = "no handshake response" if is_connected.is_set() else "no response"
        why = f"{what} within {timeout_s:g} s"
        connection.abort(why)
        if fingerprint and is_connected.is_set():
            raise SlowHandshake(why) from None
        raise Unavailable(why) from None
    except OSError as error:
        raise Unavailable(failure_reason(error)) from error
    except UnicodeError as error:
        raise Unavailable(f"invalid host name: {error}") from error
    except UNDECODABLE as error:
        connection.abort(f"invalid handshake response: {error}")
        raise Unavailable(f"invalid handshake response: {error}") from error
    except BaseException as error:
        connection.abort("connection attempt aborted")
        if registry is not None and isinstance(error, Unauthenticated | WrongRegistry):
            add_advice(error, registry.advice)
        raise

    connection.on_response = on_response
    connection.keep_alive()
    if jwt_file is not None:
        origin.login.renew_on(connection, jwt_file)
    return connection


def _say_hello(
    connection: NodeConnection, origin: ClientOrigin, token: str
) -> asyncio.Future[bytes]:
    """Start the handshake, and return a future for the node's response.

    This is not a coroutine, because its frame would then be part of the traceback of a refusal,
    with the token among its variables.
    """
    hello = wire.Hello(wire.PROTOCOL_VERSION, _AGENT, origin.client, token, traffic=True)
    return connection.start_request(wire.HELLO, wire.encode(hello))


async def _log_in(connection: NodeConnection, origin: ClientOrigin, jwt_file: Path) -> bytes:
    """Perform the handshake with the token of an earlier login, or else with a new token."""
    # Try the earlier token first. A login may need a quorum and the issuer of the JWT, whereas a
    # token works without either.
    has_expired = False
    if origin.login.token:
        try:
            return await _say_hello(connection, origin, origin.login.token)
        except TokenExpired:
            # Keep the expired token. If the login fails, the next connection sends it again, and so
            # learns whether it has merely expired or has been revoked meanwhile. Only an expiry is
            # reported as ``TokenExpired`` below, because a later login can repair it.
            has_expired = True
        except Unauthenticated:
            origin.login.token = ""

    try:
        await origin.login.log_in(connection, jwt_file)
    except Unavailable as error:
        if has_expired and not isinstance(error, TokenExpired):
            raise TokenExpired(
                with_cause("The token has expired, and the login failed", error)
            ) from None
        raise
    return await _say_hello(connection, origin, origin.login.token)


def error_of(fault: wire.Fault) -> WaypostError:
    """Convert an error response to an exception. Unknown error codes become ``WaypostError``."""
    kind = ERRORS_BY_CODE.get(fault.code)
    if kind is None:
        return WaypostError(f"{fault.message} ({fault.code})")
    if kind is Invalid:
        return Invalid(fault.message, field=fault.field)
    if kind is TooStale and fault.field:
        return MissingSites(fault.message, fault.field)
    if kind is Unauthenticated:
        return Unauthenticated(fault.message, cluster=fault.field)
    if kind is TokenExpired and fault.field == wire.REPLACED:
        return ReplacedToken(fault.message)
    if kind is Overloaded:
        return Overloaded(fault.message, retry_after=fault.retry_after)
    return kind(fault.message)


def _ignore(*_: object) -> None: ...


_connections: weakref.WeakSet[NodeConnection] = weakref.WeakSet()


def _let_go_in_child() -> None:
    """Release the connections that a forked child inherited, without sending anything.

    If the child kept the sockets open, the registry would not notice when the parent process dies.
    Each socket's file descriptor is therefore redirected to /dev/null. This leaves the parent's
    connection intact, and the child can still close the descriptor safely later.
    """
    null = os.open(os.devnull, os.O_RDWR)
    for connection in list(_connections):
        connection.drop_in_child(null)
    os.close(null)


after_fork(_let_go_in_child)
