"""An in-memory node that serves the native API, with a clock that the test controls."""

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncIterator
from typing import Any, NoReturn

from tests.support import access
from tests.support.native_peer import Peer
from waypost._server.api.native.connection import NativeConnection
from waypost._server.api.native.server import NativeServer
from waypost._server.catalog.history import History
from waypost._server.catalog.state import Catalog
from waypost._server.cluster.engine_factory import engine_in_memory
from waypost._server.registry.engine import Engine, EngineStatus
from waypost._server.registry.node import Node
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.registry.peers import NoPeers
from waypost._server.transport.dialer import Dialer
from waypost._server.wiring import build_features
from waypost.errors import Unavailable
from waypost.model import Record

CLUSTER = "0123456789abcdef"
EPOCH_MS = 1_700_000_000_000


class GatedEngine:
    """Wraps an engine so that a test can delay writes, as a slow disk would."""

    def __init__(self, engine: Engine, node: Node) -> None:
        self._engine = engine
        self._node = node
        self._is_held = False
        self.payloads: deque[bytes] = deque(maxlen=8)
        """The most recently appended log entries."""

    def hold(self) -> None:
        """Queue all further writes until ``release`` is called."""
        self._is_held = True

    def release(self) -> None:
        """Commit the queued writes."""
        self._is_held = False
        self._node.settled()

    @property
    def status(self) -> EngineStatus:
        return self._engine.status

    @property
    def is_busy(self) -> bool:
        return self._is_held or self._engine.is_busy

    @property
    def can_append(self) -> bool:
        return self._engine.can_append

    @property
    def leader_nid(self) -> int:
        return self._engine.leader_nid

    @property
    def fresh_ns(self) -> int:
        return self._engine.fresh_ns

    def __getattr__(self, name: str) -> object:
        return getattr(self._engine, name)

    @property
    def syncs(self) -> tuple[int, float]:
        return self._engine.syncs

    def append(self, payload: bytes, token: int) -> None:
        self.payloads.append(payload)
        self._engine.append(payload, token)

    def barrier(self, token: int) -> None:
        self._engine.barrier(token)

    async def stop(self) -> None:
        await self._engine.stop()


class NoAgentApis:
    """The ``AgentApis`` of a node that serves only the native protocol."""

    def accept_tunnel(self, api: str, agent: object, is_tls: bool) -> NoReturn:
        raise Unavailable(f"The {api} API is disabled.")

    async def answer_dns(self, request: object, sender: str, scope: object) -> NoReturn:
        raise Unavailable("DNS is disabled.")


class NativeHarness:
    """A node, its native listener, and the test clients that are connected to it."""

    def __init__(self, history: History | None = None) -> None:
        self.now_ns = 0
        clock = self.clock
        self.node = Node("local", CLUSTER, Catalog(history), clock=clock, wall_ms=lambda: EPOCH_MS)
        engine = engine_in_memory(
            self.node, lambda error: self.fatal_errors.append({"exception": error})
        )
        self.gate = GatedEngine(engine, self.node)
        self.node.start(self.gate, NoPeers())
        self.node.ticker.stop()  # Timers fire only during ``advance``.
        self._registry = NodeRegistry(self.node)
        self.features = build_features(self._registry, Dialer(), None)
        self.node.sessions.test_port = None  # A real connection would race with the fake clock.
        self.server = NativeServer(self.node, self.features, NoAgentApis(), "127.0.0.1", 0)
        self.address = ("127.0.0.1", 0)
        self.peers: list[Peer] = []
        self.fatal_errors: list[dict[str, Any]] = []

    def clock(self) -> int:
        return self.now_ns

    async def start(self) -> None:
        with access.as_node():
            self.address = await self.server.start()
        if access.is_secured():
            access.admit_test(self._registry)
            await access.secure(self.node, has_log=False)

    async def stop(self) -> None:
        for peer in self.peers:
            peer.abort()
        await self.server.stop()
        await self.node.stop()
        await asyncio.sleep(0)
        assert self.fatal_errors == [], self.fatal_errors
        assert self.server.connections == []
        assert self.node.clients.connections == 0
        assert len(self.node.observers.watches) == 0

    async def connect(self, *, hello: bool = True, receive_bytes: int = 0) -> Peer:
        """Connect a client. With a small ``receive_bytes``, its buffers fill up quickly."""
        peer = await Peer.connect(self.address, receive_bytes)
        self.peers.append(peer)
        if hello:
            await peer.hello()
        return peer

    async def advance(self, seconds: float, *, check_idle: bool = False) -> None:
        """Advance the clock, run the node's timers, and optionally check for idle connections."""
        self.now_ns += int(seconds * 1e9)
        self.node.tick()
        if check_idle:
            for connection in self.server.connections:
                connection.check_idle(self.node.clock())
        await self.idle()

    async def idle(self) -> None:
        """Wait until all proposed commands have been applied."""
        await asyncio.sleep(0)
        while self.node.replica.waiting_commands:
            await asyncio.sleep(0)

    def find(self, service: str, instance_id: str) -> Record | None:
        instances = self.node.catalog.service(service)
        return None if instances is None else instances.get(instance_id)

    def record(self, service: str, instance_id: str) -> Record:
        record = self.find(service, instance_id)
        assert record is not None, f"{service}/{instance_id} is not registered"
        return record

    @property
    def connection(self) -> NativeConnection:
        """The server's end of the only connection."""
        (connection,) = self.server.connections
        return connection


@contextlib.asynccontextmanager
async def native_harness(history: History | None = None) -> AsyncIterator[NativeHarness]:
    harness = NativeHarness(history)
    await harness.start()
    try:
        yield harness
    finally:
        await harness.stop()
