"""Load generators for ``waypost bench``.

The generators bypass the client library and send frames directly. The results therefore measure the
server, as long as one Python process can generate enough load. Writes are still deduplicated, as
they are for a real client.

Latency is the time from sending a request frame to receiving its response. It is measured per frame
and weighted by the number of operations in the frame.
"""

import asyncio
import itertools
import secrets
import time
from array import array
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, cast

import msgspec

from waypost._client.host_names import server_names
from waypost._client.node_tls import connect_to_node
from waypost._protocol import provider_wire, wire
from waypost._protocol.commands import Deregister, Refused, Register
from waypost._protocol.connection_string import ConnectionString
from waypost._protocol.frames import FrameReader, encode_frame
from waypost.errors import Unavailable
from waypost.model import Instance, Query

COMMANDS_PER_FRAME_MAX: Final = 128
"""The maximum number of commands per frame.

Larger batches of commands are split across several pipelined frames.
"""
WARM_UP_S: Final = 0.5
"""The warm-up time before measurement starts.

The warm-up keeps connection setup out of the results.
"""
WATCHED: Final = "bench-watch"
_ID_MAX: Final = 0xFFFF_FFFF
"""The largest frame id. Frame ids are unsigned 32-bit integers."""
_VERSION: Final = b"v%08d"
_NOTICES: Final = frozenset((wire.GOING, wire.MOVED, wire.SUPERSEDED, wire.NODES))
"""The frames that a node can send at any time, and that respond to no request."""

NextRequest = Callable[[], tuple[int, bytes, int]]
"""A function that returns the next request as (frame kind, body, number of operations)."""


class Tally(msgspec.Struct):
    """The results of one run.

    ``latencies`` has one value per frame, in nanoseconds. ``weights`` has the number of operations
    in each frame.
    """

    operations: int = 0
    errors: int = 0
    first_error: str = ""
    latencies: "array[int]" = msgspec.field(default_factory=lambda: array("q"))
    weights: "array[int]" = msgspec.field(default_factory=lambda: array("q"))

    def add(self, operations: int, latency_ns: int) -> None:
        """Record the operations that were completed by one response frame."""
        self.operations += operations
        self.latencies.append(latency_ns)
        self.weights.append(operations)

    def failed(self, message: str) -> None:
        """Record a failed operation."""
        self.errors += 1
        self.first_error = self.first_error or message

    def percentile_ms(self, share: float) -> float:
        """Return a latency percentile in milliseconds. ``share`` is between 0 and 1."""
        wanted = share * self.operations
        for latency, weight in sorted(zip(self.latencies, self.weights, strict=True)):
            wanted -= weight
            if wanted <= 0:
                return latency / 1e6
        return 0.0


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
        self._response: asyncio.Future[int] | None = None
        self.ready: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def handshake(self, token: str) -> None:
        hello = wire.Hello(wire.PROTOCOL_VERSION, "waypost bench", secrets.token_urlsafe(12), token)
        self._transport.write(encode_frame(wire.HELLO, 0, wire.encode(hello)) + self._opening)

    def data_received(self, data: bytes) -> None:
        now = time.perf_counter_ns()
        for kind, frame_id, body in self._reader.feed(data):
            if kind == wire.PING:
                self._transport.write(encode_frame(wire.PONG, frame_id))
            elif kind in _NOTICES:
                continue
            elif self.ready.done():
                self.received(kind, body, now)
            elif kind == wire.FAULT:
                self.ready.set_exception(Unavailable(wire.decode_fault(body).message))
            elif kind == self._opened_by:
                self.ready.set_result(None)

    def received(self, kind: int, body: bytes, now: int) -> None:
        """Handle a frame that arrived at time ``now``, in nanoseconds."""
        if self._response is None or self._response.done():
            return
        errors = [wire.decode_fault(body).message] if kind == wire.FAULT else refusals(kind, body)
        if errors:
            self._response.set_exception(Unavailable(errors[0]))
        else:
            self._response.set_result(now)

    def connection_lost(self, exc: Exception | None) -> None:
        for future in (self.ready, self._response):
            if future is not None and not future.done():
                future.set_exception(
                    Unavailable(f"The connection was lost during the benchmark ({exc}).")
                )

    async def request(self, kind: int, body: bytes) -> int:
        """Send a request and return the arrival time of its response, in nanoseconds."""
        self._response = asyncio.get_running_loop().create_future()
        self._transport.write(self.encode(kind, body))
        return await self._response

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

    def __init__(self, make: NextRequest, window: int, tally: Tally, session: str = "") -> None:
        if session:
            attach = wire.encode(provider_wire.AttachSession(session, 30_000, 0))
            super().__init__(encode_frame(wire.ATTACH, 0, attach), wire.OUTCOMES)
        else:
            super().__init__()
        self._make = make
        self._window = window
        self._session = session
        self._sent: deque[tuple[int, int]] = deque()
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

    def received(self, kind: int, body: bytes, now: int) -> None:
        if not self._sent:
            super().received(kind, body, now)
            return
        sent_ns, operations = self._sent.popleft()
        self._outstanding -= operations
        if kind == wire.FAULT:
            self.tally.failed(wire.decode_fault(body).message)
        else:
            for message in refusals(kind, body):
                self.tally.failed(message)
            self.tally.add(operations, now - sent_ns)
        if not self._is_running and not self._sent:
            self._idle.set_result(None)

    def _fill(self) -> None:
        frames: list[bytes] = []
        while self._is_running and self._outstanding < self._window:
            kind, body, operations = self._make()
            frames.append(self.encode(kind, body))
            self._outstanding += operations
            self._sent.append((time.perf_counter_ns(), operations))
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


def registrations(worker: int, window: int, services: int, ids: int) -> NextRequest:
    """Return a function that builds registration requests, cycling through ``ids`` instances.

    The instance version increases on every cycle, so each registration changes the catalog.
    """
    per_frame = min(max(1, window // 4), COMMANDS_PER_FRAME_MAX)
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
            key = (worker + n) % services, n % ids
            around = known.get(key)
            if around is None:
                around = known[key] = around_version(*key)
            parts += (around[0], _VERSION % (n // ids), around[1])
        return wire.WRITE, b"".join(parts), per_frame

    return make


def resolves(service: str, consistency: wire.Consistency) -> NextRequest:
    """Return a function that builds a request to resolve the given service."""
    body = wire.encode(wire.Resolve(service, Query(), consistency))
    return lambda: (wire.RESOLVE, body, 1)


def renewals() -> NextRequest:
    """Return a function that builds a ping request, which renews the connection's session."""
    return lambda: (wire.PING, b"", 1)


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


async def under_load(
    registry: ConnectionString,
    makes: Sequence[NextRequest],
    *,
    window: int,
    seconds: float,
    with_sessions: bool,
) -> tuple[Tally, float]:
    """Run a benchmark with one connection for each request-building function in ``makes``.

    Return the results and the measured duration in seconds.
    """
    outside, tally = Tally(), Tally()
    loads = [
        Load(make, window, outside, session_of(worker) if with_sessions else "")
        for worker, make in enumerate(makes)
    ]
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
    if outside.errors and not tally.errors:
        tally.errors, tally.first_error = outside.errors, outside.first_error
    return tally, took


class FanOut(msgspec.Struct):
    """The results of delivering one writer's changes to many watchers."""

    changes: int = 0
    missed: int = 0
    repeated: int = 0
    out_of_order: int = 0
    seconds: float = 0.0
    received: Tally = msgspec.field(default_factory=Tally)
    """The delivery latencies, from the acknowledgment of a write until a watcher receives it.

    If the watcher receives a change before the write is acknowledged, the latency is recorded as 0.
    """

    def count(self, seen: Sequence[tuple[int, int]], acknowledged: dict[int, int]) -> None:
        """Record the (version, arrival time) pairs that one watcher received."""
        last = 0
        met: set[int] = set()
        for version, at in seen:
            if version in met:
                self.repeated += 1
                continue
            self.out_of_order += version < last
            met.add(version)
            last = max(last, version)
            self.received.add(1, max(0, at - acknowledged[version]))
        self.missed += len(acknowledged) - len(met)


class _Watcher(BenchConnection):
    """A connection that watches the benchmark service and records when each version arrives."""

    def __init__(self) -> None:
        watch = encode_frame(wire.WATCH, 1, wire.encode(wire.Watch(WATCHED)))
        super().__init__(watch, wire.SNAPSHOT)
        self.seen: list[tuple[int, int]] = []

    def received(self, kind: int, body: bytes, now: int) -> None:
        if kind == wire.CHANGES:
            for change in wire.decode_changes(body).changes:
                if change.kind != "down":
                    self.seen.append((int(change.record.instance.version), now))


async def fan_out(registry: ConnectionString, watchers: int, seconds: float, rate: float) -> FanOut:
    """Update one instance ``rate`` times per second, and measure delivery to the watchers.

    Each update increments the instance's version, so missed and repeated changes can be detected.
    """
    watching = [_Watcher() for _ in range(watchers)]
    writer = BenchConnection()
    await connect_all([*watching, writer], registry)
    result = FanOut()
    acknowledged: dict[int, int] = {}
    began = pinged = time.perf_counter()
    while time.perf_counter() - began < seconds:
        result.changes += 1
        instance = Instance(WATCHED, f"{WATCHED}-1", "127.1.0.1", 8000, version=str(result.changes))
        body = wire.encode([Register(instance)])
        acknowledged[result.changes] = await writer.request(wire.WRITE, body)
        if time.perf_counter() - pinged > 1.0:
            pinged = time.perf_counter()
            for watcher in watching:
                watcher.ping()
        await asyncio.sleep(1 / rate)
    result.seconds = time.perf_counter() - began
    for _ in range(500):
        if all(len(watcher.seen) >= result.changes for watcher in watching):
            break
        await asyncio.sleep(0.01)
    await writer.request(wire.WRITE, wire.encode([Deregister(WATCHED, f"{WATCHED}-1")]))
    for each in (writer, *watching):
        each.close()
    for watcher in watching:
        result.count(watcher.seen, acknowledged)
    return result
