"""One TCP connection to one node of the registry: frames out, answers and events in.

Everything that is sent in one turn of the event loop travels in one call of the transport.  Answers
are matched by id, in whatever order they come.

Always true: every request gets an answer, from the node or, when the connection ends, in the form
of ``Unavailable`` (a write may outlive the connection; ``write_sender`` takes care of those).  At
most ``UNDER_WAY_MAX`` requests are under way.  Each side hears from the other at least every
``ping_ms``, and ends the connection after ``deadline_ms`` of silence, so that a half-open
connection cannot last. ``on_silent`` is called well before that, because another node may answer
meanwhile.
"""

import asyncio
import ipaddress
import os
import secrets
import socket
import weakref
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from typing import Final, cast

import msgspec

from waypost import __version__
from waypost._client.node_tls import connect_to_node
from waypost._protocol import wire
from waypost._protocol.addresses import Address
from waypost._protocol.connection_string import ConnectionString
from waypost._protocol.frames import FrameReader, encode_frame
from waypost.errors import (
    ERRORS_BY_CODE,
    Invalid,
    Overloaded,
    ProtocolViolation,
    Unavailable,
    WaypostError,
)

UNDER_WAY_MAX: Final = 1024
SILENT_PINGS: Final = 2
"""After so many times ``ping_ms`` of silence, the node owes the answer to a ping."""
ID_MAX: Final = 2**32 - 1
TLS_PATIENCE: Final = 3
"""Handshakes queue when a node has failed.  A client that gives up too soon has to queue again."""
TIMEOUT_STEPS: Final = 4
_AGENT: Final = f"waypost-python/{__version__}"
_EVENTS: Final = frozenset((wire.SNAPSHOT, wire.CHANGES, wire.BOOKMARK, wire.WEIGHTS, wire.WHICH))

FrameHandler = Callable[[int, int, bytes], None]
"""Takes an event of a watch: its kind, the watch's id, and its body."""


OnWritten = Callable[["Connection", int, int, bytes], None]
"""Takes an answer to a write: the connection that it came over, its kind, its id and its body."""


class ClientOrigin:
    """Who a client is to the registry, over all its connections, and the ids of its frames.

    The registry knows a write by the client and the id of its frame, so an id is never given twice:
    not on another connection either, and not for anything else.
    """

    __slots__ = ("_last_id", "client", "registry")

    def __init__(self, registry: ConnectionString | None = None) -> None:
        """``registry`` has the token that its connections show, if it has one."""
        self.client = secrets.token_urlsafe(12)
        self.registry = registry
        self._last_id = 0

    def next_id(self) -> int:
        """Give an id that no frame of this client has had."""
        assert self._last_id < ID_MAX, "a client has 2**32 - 1 frames: open another one"
        self._last_id += 1
        return self._last_id


class Connection(asyncio.Protocol):
    """The client's side of one connection; made by ``open_connection``."""

    def __init__(self, address: Address, origin: ClientOrigin) -> None:
        loop = asyncio.get_running_loop()
        self.address = address
        self.welcome: wire.Welcome
        self.on_event: FrameHandler = _ignore
        self.on_written: OnWritten = _nobodys
        self.on_going: Callable[[], None] = _nothing
        self.on_silent: Callable[[], None] = _nothing
        self.is_going_away = False
        self.redirect_address = ""
        """The address of a node with fewer clients, if the node named one."""
        self.on_moved: Callable[[], None] = _nothing
        self.on_superseded: Callable[[wire.Holding], None] = lambda _: None
        self.next_id = origin.next_id
        self.closed: asyncio.Future[str] = loop.create_future()
        """Done when the connection has ended; its result says why."""
        self.opened_at = self.last_contact_at = self._last_sent_at = loop.time()
        """On the event loop's clock, in seconds."""
        self._missed_s = 0.0
        """For how long this process itself stood still since it last heard the node."""
        self._look_at = 0.0
        """When the connection is checked next."""
        self._silent_pings = SILENT_PINGS
        self._loop = loop
        self._transport: asyncio.Transport | None = None
        self._reader = FrameReader(wire.RESPONSE_BYTES_MAX)
        self._pending: dict[int, asyncio.Future[bytes]] = {}
        self._written: set[int] = set()
        self._outbox: list[bytes] = []
        self._is_flush_due = False
        self._slots = asyncio.Semaphore(UNDER_WAY_MAX)
        self._can_send = asyncio.Event()
        self._can_send.set()
        self._watchman: asyncio.TimerHandle | None = None
        self._is_retiring = False
        self._why = ""

    # RequestSender

    async def request(self, kind: int, body: bytes = b"") -> bytes:
        """Send a request and return the body of its answer, or raise the fault's error."""
        async with self._slots:
            await self._can_send.wait()
            return await self.start_request(kind, body)

    async def fence(self) -> None:
        """Return once everything that the node had sent before now has been processed."""
        await self.request(wire.PING)

    def start_request(self, kind: int, body: bytes = b"") -> "asyncio.Future[bytes]":
        """Send a request, however many are under way; the future is the body of its answer."""
        future: asyncio.Future[bytes] = self._loop.create_future()
        if not self.is_open:
            future.set_exception(self._gone())
            return future
        request_id = self.next_id()
        self._pending[request_id] = future
        future.add_done_callback(lambda _: self._pending.pop(request_id, None))
        self.send_frame(kind, request_id, body)
        return future

    def send_write(self, write_id: int, body: bytes) -> None:
        """Send a write; ``on_written`` gets the answer, if it comes over this connection."""
        if self.is_open:
            self._written.add(write_id)
            self.send_frame(wire.WRITE, write_id, body)

    def send_frame(self, kind: int, frame_id: int, body: bytes = b"") -> None:
        """Send a frame that needs no answer; does nothing when the connection has ended."""
        if self.is_open:
            self._outbox.append(encode_frame(kind, frame_id, body))
            self._flush_soon()

    # Ending

    @property
    def is_open(self) -> bool:
        """Whether it can still be used."""
        return self._transport is not None and not self._why

    @property
    def is_silent(self) -> bool:
        """Whether the node should have been heard from by now."""
        return self._silent_s >= self._silent_pings * self.welcome.ping_ms / 1000

    @property
    def _silent_s(self) -> float:
        return self._loop.time() - self.last_contact_at - self._missed_s

    def was_only_slow(self) -> None:
        """Allow twice the silence from now on: the node has answered after all."""
        self._silent_pings *= 2

    @property
    def local_host(self) -> str:
        """The address of this process on this connection, for others to connect to."""
        assert self._transport is not None
        host = str(self._transport.get_extra_info("sockname")[0])
        address = ipaddress.ip_address(host.partition("%")[0])
        if address.version == 4 and address.is_loopback:
            return "127.0.0.1"  # not 127.0.1.1, where Debian puts the host's own name
        return host

    def close(self, why: str = "closed by this client") -> None:
        """End it after everything that was sent."""
        if self.is_open:
            assert self._transport is not None
            self._flush()
            self._why = why
            self._transport.close()

    def abort(self, why: str) -> None:
        if self._transport is not None:
            self._why = self._why or why
            self._transport.abort()

    def drop_in_child(self, null: int) -> None:
        """Let go of the socket in a forked child, without a word to the node."""
        if self._transport is not None:
            os.dup2(null, self._transport.get_extra_info("socket").fileno(), inheritable=False)
            self._why = "inherited by a forked process, which must open its own"

    def wait_for_responses(self) -> "asyncio.Future[list[bytes | BaseException]]":
        """Done once every request so far has been answered, or never will be."""
        return asyncio.gather(*self._pending.values(), return_exceptions=True)

    def retire(self, within_s: float) -> None:
        """End it once all answers have come that are still due, or the time is up."""
        self._is_retiring = True
        self._loop.call_later(within_s, self.close, "another node took over")
        self._close_if_retired()

    # asyncio calls these

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        _connections.add(self)

    def data_received(self, data: bytes) -> None:
        """Process every complete frame."""
        self.last_contact_at = self._loop.time()
        self._missed_s = 0.0
        try:
            for frame in self._reader.feed(data):
                self._take(*frame)
        except (ProtocolViolation, msgspec.MsgspecError, UnicodeDecodeError) as error:
            self.abort(f"it does not speak the protocol: {error}")

    def pause_writing(self) -> None:
        """Hold requests back: the node reads more slowly than this client writes."""
        self._can_send.clear()

    def resume_writing(self) -> None:
        self._can_send.set()

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail all requests that still wait for an answer."""
        self._why = self._why or (f"connection lost: {exc}" if exc else "closed by the registry")
        self._transport = None
        if self._watchman is not None:
            self._watchman.cancel()
        self._can_send.set()
        self._written.clear()
        for future in list(self._pending.values()):
            if not future.done():
                future.set_exception(self._gone())
        if not self.closed.done():
            self.closed.set_result(self._why)

    # In

    def _take(self, kind: int, frame_id: int, body: bytes) -> None:
        if kind in _EVENTS:
            self.on_event(kind, frame_id, body)
        elif kind == wire.OUTCOMES and frame_id in self._written:
            self._written.discard(frame_id)
            self.on_written(self, kind, frame_id, body)
            self._close_if_retired()
        elif kind == wire.PING:
            self.send_frame(wire.PONG, frame_id, body)
        elif kind == wire.GOING:
            self.is_going_away = True
            self.redirect_address = wire.decode_text(body) if body else ""
            self.on_going()
        elif kind == wire.MOVED:
            self.on_moved()
        elif kind == wire.SUPERSEDED:
            self.on_superseded(wire.decode_holding(body))
        elif kind == wire.FAULT:
            self._fault(frame_id, body)
        else:
            future = self._pending.get(frame_id)
            if future is not None and not future.done():
                future.set_result(body)
            self._close_if_retired()

    def _fault(self, frame_id: int, body: bytes) -> None:
        error = error_of(wire.decode_fault(body))
        future = self._pending.get(frame_id)
        if future is not None:
            if not future.done():
                future.set_exception(error)
        elif frame_id in self._written:
            self._written.discard(frame_id)
            self.on_written(self, wire.FAULT, frame_id, body)
        elif frame_id == 0:
            self.abort(f"closed by the registry: {error.message}")
        else:
            self.on_event(wire.FAULT, frame_id, body)
        self._close_if_retired()

    # Out

    def _flush_soon(self) -> None:
        if not self._is_flush_due:
            self._is_flush_due = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flush_due = False
        if self._outbox and self._transport is not None:
            self._last_sent_at = self._loop.time()
            self._transport.write(b"".join(self._outbox))
        self._outbox.clear()

    # Liveness

    def keep_alive(self) -> None:
        """Exchange pings from now on, at the interval that the welcome names."""
        self._look_at = self._loop.time()
        self._look()

    def _look(self) -> None:
        ping_s = self.welcome.ping_ms / 1000
        now = self._loop.time()
        self._missed_s += now - self._look_at  # what arrived meanwhile may be unread
        silent_s = self._silent_s
        if silent_s >= self.welcome.deadline_ms / 1000:
            self.abort(f"nothing heard for {silent_s:.1f} s")
            return
        if self.is_silent:
            self.on_silent()
        if silent_s >= ping_s or now - self._last_sent_at >= ping_s:
            self.send_frame(wire.PING, 0)
        self._look_at = now + ping_s / 2
        self._watchman = self._loop.call_at(self._look_at, self._look)

    # Ending, continued

    def _close_if_retired(self) -> None:
        is_owed = not all(future.done() for future in self._pending.values())
        if self._is_retiring and not (is_owed or self._written):
            self.close("another node took over")

    def _gone(self) -> Unavailable:
        return Unavailable(f"{self.address}: {self._why or 'not connected'}")


@asynccontextmanager
async def _response_timeout(timeout_s: float) -> AsyncGenerator[None, None]:
    """A time limit that counts only time in which this process could have heard an answer.

    A process with thousands of clients, or on a busy machine, takes up late what came in time.  If
    that were held against the nodes, it would give up connections that stand and make new ones,
    which takes longer still.  So time passes in steps, and a step that took longer counts once.
    """
    loop = asyncio.get_running_loop()
    step_s = timeout_s / TIMEOUT_STEPS
    limit = asyncio.timeout(None)
    timer: asyncio.TimerHandle

    def step(left: int) -> None:
        nonlocal timer
        if left:
            timer = loop.call_later(step_s, step, left - 1)
        else:
            limit.reschedule(loop.time())

    timer = loop.call_later(step_s, step, TIMEOUT_STEPS - 1)
    async with limit:
        try:
            yield
        finally:
            timer.cancel()


async def open_connection(address: Address, timeout_s: float, origin: ClientOrigin) -> Connection:
    """Connect and greet the node; raises ``Unavailable``, or the error of a node that refuses."""
    registry = None if origin.registry is None else origin.registry.present()
    token, fingerprint = ("", "") if registry is None else (registry.token, registry.fingerprint)
    connection = Connection(address, origin)
    if fingerprint:
        timeout_s *= TLS_PATIENCE
    try:
        async with _response_timeout(timeout_s):
            await connect_to_node(connection, address, fingerprint)
            hello = wire.Hello(wire.PROTOCOL_VERSION, _AGENT, origin.client, token)
            body = await connection.start_request(wire.HELLO, wire.encode(hello))
        connection.welcome = wire.decode_welcome(body)
    except TimeoutError:
        what = "connected, but not welcomed" if connection.is_open else "no answer"
        connection.abort(f"{what} within {timeout_s:g} s")
        raise Unavailable(f"{what} within {timeout_s:g} s") from None
    except OSError as error:
        raise Unavailable(_why(error)) from error
    except UnicodeError as error:
        raise Unavailable(f"not a host name: {error}") from error
    except msgspec.MsgspecError as error:
        connection.abort(f"its welcome cannot be read: {error}")
        raise Unavailable(f"its welcome cannot be read: {error}") from error
    except BaseException:
        connection.abort("given up")
        raise
    connection.keep_alive()
    return connection


def error_of(fault: wire.Fault) -> WaypostError:
    """Make the error that a fault stands for; an unknown code makes a plain ``WaypostError``."""
    kind = ERRORS_BY_CODE.get(fault.code)
    if kind is None:
        return WaypostError(f"{fault.message} ({fault.code})")
    if kind is Invalid:
        return Invalid(fault.message, field=fault.field)
    if kind is Overloaded:
        return Overloaded(fault.message, retry_after=fault.retry_after)
    return kind(fault.message)


def _why(error: OSError) -> str:
    if isinstance(error, socket.gaierror) or error.errno is None:
        return (error.strerror or str(error)).lower()
    return os.strerror(error.errno).lower()  # asyncio's own words repeat the address


def _ignore(kind: int, frame_id: int, body: bytes) -> None:
    """Take an event that nobody asked for."""


def _nobodys(connection: Connection, kind: int, write_id: int, body: bytes) -> None:
    """Take an answer to a write that nobody waits for any more."""


def _nothing() -> None:
    """Do nothing."""


_connections: weakref.WeakSet[Connection] = weakref.WeakSet()


def _let_go_in_child() -> None:
    """Let go of the connections that a forked child has from its parent, without a word on them.

    It must not keep them open either: the registry would believe the parent alive after it died.
    Each socket is replaced by /dev/null, under the same number: the other side notices nothing, and
    whatever still refers to the number in the child closes something harmless.
    """
    null = os.open(os.devnull, os.O_RDWR)
    for connection in list(_connections):
        connection.drop_in_child(null)
    os.close(null)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_let_go_in_child)
