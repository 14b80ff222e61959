"""Load generators for the native protocol, which also work with TLS and tokens.

The generators bypass the client library and send frames directly. The results therefore measure the
server, as long as one Python process can generate enough load. Writes are still deduplicated, as
they are for a real client.
"""

import asyncio
import itertools
import secrets
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, cast

import msgspec

from waypost._base.net.host_names import server_names
from waypost._base.protocol.access.connection_string import ConnectionString
from waypost._base.protocol.native import provider_wire, wire
from waypost._base.protocol.native.commands import Deregister, Refused, Register
from waypost._base.protocol.native.frames import FrameReader, encode_frame
from waypost._client.link.node_tls import connect_to_node
from waypost.errors import Unavailable
from waypost.model import Instance

CONNECTIONS, WINDOW = 8, 64
"""The connections, and the operations in flight on each. They keep a node busy."""
SERVICES, INSTANCES = 100, 10_000
"""The names that the registrations reuse, so that the catalog does not grow without limit."""
WARM_UP_S: Final = 0.5
"""The warm-up time before measurement starts.

The warm-up keeps connection setup out of the results.
"""
WATCHED: Final = "bench-watch"
_ID_MAX: Final = 0xFFFF_FFFF
"""The largest frame id. Frame ids are unsigned 32-bit integers."""
_VERSION: Final = b"v%08d"
_NOTICES: Final = frozenset(
    (wire.GOING, wire.MOVED, wire.SUPERSEDED, wire.NODES, wire.LEADING, wire.PROMPT)
)
"""The frames that a node can send at any time, and that respond to no request."""

NextRequest = Callable[[], tuple[int, bytes, int]]
"""A function that returns the next request as (frame kind, body, number of operations)."""


class Tally(msgspec.Struct):
    """The results of one run."""

    operations: int = 0
    first_error: str = ""

    def failed(self, message: str) -> None:
        """Record a failed operation."""
        self.first_error = self.first_error or message


class BenchConnection(asyncio.Protocol):
    """A connection to a node that sends one request at a time."""

    def __init__(self, opening: bytes = b"", opened_by: int = wire.WELCOME) -> None:
        """Create a connection that sends the bytes in ``opening`` right after its HELLO frame.

        The connection becomes ready when it receives a frame whose kind is ``opened_by``.
        """
        self._opening = opening
        self._opened_by = opened_by
        self._reader = FrameReader(wire.RESPONSE_BYTES_MAX)
        self._transport: asyncio.Transport
        self._last_id = 0
        self._response: asyncio.Future[None] | None = None
        self.ready: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def handshake(self, token: str) -> None:
        hello = wire.Hello(wire.PROTOCOL_VERSION, "bench", secrets.token_urlsafe(12), token)
        self._transport.write(encode_frame(wire.HELLO, 0, wire.encode(hello)) + self._opening)

    def data_received(self, data: bytes) -> None:
        for kind, frame_id, body in self._reader.feed(data):
            if kind == wire.PING:
                self._transport.write(encode_frame(wire.PONG, frame_id))
            elif kind in _NOTICES:
                continue
            elif self.ready.done():
                self.received(kind, body)
            elif kind == wire.FAULT:
                self.ready.set_exception(Unavailable(wire.decode_fault(body).message))
            elif kind == self._opened_by:
                self.ready.set_result(None)

    def received(self, kind: int, body: bytes) -> None:
        """Handle a frame that arrived after the connection became ready."""
        if self._response is None or self._response.done():
            return
        errors = [wire.decode_fault(body).message] if kind == wire.FAULT else refusals(kind, body)
        if errors:
            self._response.set_exception(Unavailable(errors[0]))
        else:
            self._response.set_result(None)

    def connection_lost(self, exc: Exception | None) -> None:
        for future in (self.ready, self._response):
            if future is not None and not future.done():
                future.set_exception(
                    Unavailable(f"The connection was lost during the benchmark ({exc}).")
                )

    async def request(self, kind: int, body: bytes) -> None:
        """Send a request and wait for its response."""
        self._response = asyncio.get_running_loop().create_future()
        self._transport.write(self.encode(kind, body))
        await self._response

    def encode(self, kind: int, body: bytes) -> bytes:
        """Encode a request frame with a new id, so the server does not treat it as a retry."""
        self._last_id = self._last_id % _ID_MAX + 1
        return encode_frame(kind, self._last_id, body)

    def ping(self) -> None:
        """Send a ping to keep the server from closing the connection as idle."""
        self._transport.write(encode_frame(wire.PING, 0))

    def close(self) -> None:
        self._transport.abort()


class Load(BenchConnection):
    """A connection that keeps a fixed number of operations in flight."""

    def __init__(self, make: NextRequest, tally: Tally, session: str = "") -> None:
        if session:
            attach = wire.encode(provider_wire.AttachSession(session, 30_000, 0))
            super().__init__(encode_frame(wire.ATTACH, 0, attach), wire.OUTCOMES)
        else:
            super().__init__()
        self._make = make
        self._session = session
        self._sent: deque[int] = deque()
        self._outstanding = 0
        self._is_running = False
        self._idle: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.tally = tally
        """The ``Tally`` object in which this connection currently records its results."""

    def data_received(self, data: bytes) -> None:
        """Process the responses, and send new requests to replace the completed ones."""
        super().data_received(data)
        self._fill()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        if not self._idle.done():
            self._idle.set_exception(
                Unavailable(f"The connection was lost during the benchmark ({exc}).")
            )

    def run(self) -> None:
        """Start sending requests."""
        self._is_running = True
        self._fill()

    async def stop(self) -> None:
        """Wait for pending responses, then close the session, which deregisters its instances."""
        self._is_running = False
        if self._sent:
            await self._idle
        if self._session:
            await self.request(wire.DETACH, wire.encode(self._session))
        self._idle.cancel()
        self.close()

    def received(self, kind: int, body: bytes) -> None:
        if not self._sent:
            super().received(kind, body)
            return
        operations = self._sent.popleft()
        self._outstanding -= operations
        if kind == wire.FAULT:
            self.tally.failed(wire.decode_fault(body).message)
        else:
            for message in refusals(kind, body):
                self.tally.failed(message)
            self.tally.operations += operations
        if not self._is_running and not self._sent:
            self._idle.set_result(None)

    def _fill(self) -> None:
        frames: list[bytes] = []
        while self._is_running and self._outstanding < WINDOW:
            kind, body, operations = self._make()
            frames.append(self.encode(kind, body))
            self._outstanding += operations
            self._sent.append(operations)
        if frames:
            self._transport.write(b"".join(frames))


def refusals(kind: int, body: bytes) -> list[str]:
    """Return the error messages in a write response, or an empty list for any other frame."""
    if kind != wire.OUTCOMES:
        return []
    return [
        each.message
        for each in provider_wire.decode_outcomes(body).outcomes
        if isinstance(each, Refused)
    ]


def registrations(worker: int) -> NextRequest:
    """Return a function that builds registration requests, cycling through its instances.

    The instance version increases on every cycle, so each registration changes the catalog.
    """
    per_frame, ids = WINDOW // 4, INSTANCES // CONNECTIONS
    head = wire.encode([None] * per_frame)[:-per_frame]
    session = session_of(worker)
    known: dict[tuple[int, int], tuple[bytes, bytes]] = {}
    turn = itertools.count()

    def around_version(service: int, number: int) -> tuple[bytes, bytes]:
        """Encode a Register command and return the bytes before and after its version field.

        The two halves are cached, so that only the version has to be formatted for each request.
        """
        name = f"bench-{service}"
        instance = Instance(
            name,
            f"{name}-127.1.{worker % 256}.1-{8000 + number}",
            f"127.1.{worker % 256}.1",
            8000 + number,
            version=(_VERSION % 0).decode(),
            zone="a",
            tags=("bench",),
            meta={"scheme": "http"},
        )
        before, _, after = wire.encode(Register(instance, session)).partition(_VERSION % 0)
        return before, after

    def make() -> tuple[int, bytes, int]:
        parts = [head]
        for n in itertools.islice(turn, per_frame):
            key = (worker + n) % SERVICES, n % ids
            around = known.get(key)
            if around is None:
                around = known[key] = around_version(*key)
            parts += (around[0], _VERSION % (n // ids), around[1])
        return wire.WRITE, b"".join(parts), per_frame

    return make


def session_of(worker: int) -> str:
    """Return the session id of a worker."""
    return f"bench-{worker}"


async def connect_all(connections: Sequence[BenchConnection], registry: ConnectionString) -> None:
    """Spread the connections over the registry's addresses and wait until all are ready."""
    for connection, address in zip(connections, itertools.cycle(registry.addresses), strict=False):
        addresses = await server_names().resolve(address.host)
        await connect_to_node(connection, addresses, address.port, registry.fingerprint)
        connection.handshake(registry.token)
    await asyncio.gather(*(connection.ready for connection in connections))


async def _loads(registry: ConnectionString, operation: str, tally: Tally) -> list[Load]:
    workers = range(CONNECTIONS)
    if operation == "write":
        return [Load(registrations(n), tally, session_of(n)) for n in workers]
    if operation == "renew":
        return [Load(lambda: (wire.PING, b"", 1), tally, session_of(n)) for n in workers]
    service, writer = "bench-resolve", BenchConnection()
    ten = [Instance(service, f"{service}-{n}", "127.1.0.1", 8000 + n) for n in range(10)]
    await connect_all([writer], registry)
    await writer.request(wire.WRITE, wire.encode([Register(each) for each in ten]))
    writer.close()
    body = wire.encode(wire.Resolve(service))
    return [Load(lambda: (wire.RESOLVE, body, 1), tally) for _ in workers]


async def per_second(registry: ConnectionString, operation: str, seconds: float) -> float:
    """Return the throughput of "write", "renew" or "resolve"."""
    outside, tally = Tally(), Tally()
    loads = await _loads(registry, operation, outside)
    await connect_all(loads, registry)
    for load in loads:
        load.run()
    await asyncio.sleep(WARM_UP_S)
    for load in loads:
        load.tally = tally
    began = time.perf_counter()
    await asyncio.sleep(seconds)
    for load in loads:
        load.tally = outside
    took = time.perf_counter() - began
    await asyncio.gather(*(load.stop() for load in loads))
    if error := outside.first_error or tally.first_error:
        raise RuntimeError(f"An operation of the benchmark failed: {error}")
    return tally.operations / took


class _Watcher(BenchConnection):
    """A connection that watches the benchmark service and records the versions that arrive."""

    def __init__(self) -> None:
        watch = encode_frame(wire.WATCH, 1, wire.encode(wire.Watch(WATCHED)))
        super().__init__(watch, wire.SNAPSHOT)
        self.seen: list[int] = []

    def received(self, kind: int, body: bytes) -> None:
        if kind == wire.CHANGES:
            for change in wire.decode_changes(body).changes:
                if change.kind != "down":
                    self.seen.append(int(change.record.instance.version))


async def fan_out(registry: ConnectionString, watchers: int, changes: int) -> list[list[int]]:
    """Update one instance ten times per second, and return the versions that each watcher saw.

    Each update increments the instance's version, so missed and repeated changes can be detected.
    """
    watching = [_Watcher() for _ in range(watchers)]
    writer = BenchConnection()
    await connect_all([*watching, writer], registry)
    pinged = time.perf_counter()
    for version in range(changes):
        instance = Instance(WATCHED, f"{WATCHED}-1", "127.1.0.1", 8000, version=str(version))
        body = wire.encode([Register(instance)])
        await writer.request(wire.WRITE, body)
        if time.perf_counter() - pinged > 1.0:
            pinged = time.perf_counter()
            for watcher in watching:
                watcher.ping()
        await asyncio.sleep(0.1)
    for _ in range(500):
        if all(len(watcher.seen) >= changes for watcher in watching):
            break
        await asyncio.sleep(0.01)
    await writer.request(wire.WRITE, wire.encode([Deregister(WATCHED, f"{WATCHED}-1")]))
    for each in (writer, *watching):
        each.close()
    return [watcher.seen for watcher in watching]
