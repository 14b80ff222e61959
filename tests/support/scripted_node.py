"""A fake node that sends scripted frames over TCP.

Tests use it to trigger timeouts, disconnects and errors that a real node cannot produce on demand.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

from tests.support.tcp import tcp_server
from waypost._base.protocol.access.addresses import Address, parse_addresses
from waypost._base.protocol.native import provider_wire, wire
from waypost._base.protocol.native.commands import Outcome, Register
from waypost._base.protocol.native.frames import FrameReader, encode_frame
from waypost._client.core import ClientCore
from waypost._client.registry import Registry
from waypost._client.settings.options import ConnectOptions

Responder = Callable[["Peer", int, bytes], None]


@asynccontextmanager
async def connect_here(
    addresses: str, *, cache_dir: Path | None = None, timeout: float = 5.0
) -> AsyncIterator[Registry]:
    """Connect like ``waypost.connect``, but run the client on the test's own event loop."""
    options = ConnectOptions(
        addresses=parse_addresses(addresses), timeout_s=timeout, cache_dir=cache_dir
    )
    async with Registry(ClientCore(options)) as registry:
        yield registry


class Peer:
    """One connection of a client to the scripted node."""

    def __init__(self, node: ScriptedNode, writer: asyncio.StreamWriter) -> None:
        self.node = node
        self.writer = writer

    def send(self, kind: int, frame_id: int, value: object = None) -> None:
        body = b"" if value is None else wire.encode(value)
        self.writer.write(encode_frame(kind, frame_id, body))

    def fault(self, frame_id: int, code: str, message: str = "no", **more: object) -> None:
        self.send(wire.FAULT, frame_id, wire.Fault(code, message, **more))  # type: ignore[arg-type]

    def close(self) -> None:
        self.writer.close()


class ScriptedNode:
    """A node that responds to HELLO and PING, and passes other frames to ``responders``.

    Every frame except PING is added to ``received`` as ``(kind, id, body)``.
    """

    def __init__(self) -> None:
        self.name = "n1"
        self.cluster = "c1"
        self.members: tuple[str, ...] = ()
        self.leader = ""
        self.revision = 1
        self.stale_ms = 0
        self.traffic_ms = 0
        self.ping_ms = 1000
        self.deadline_ms = 5000
        self.responders: dict[int, Responder] = {wire.HELLO: ScriptedNode.welcome}
        self.is_silent = False
        self.peers: list[Peer] = []
        self.pings = asyncio.Semaphore(0)
        """A semaphore that is released for each PING."""
        self.received: asyncio.Queue[tuple[int, int, bytes]] = asyncio.Queue()
        self.address: Address

    @property
    def peer(self) -> Peer:
        """The latest connection."""
        return self.peers[-1]

    async def expect(self, kind: int) -> tuple[int, bytes]:
        """Wait for the next frame of a kind, and return its id and body."""
        while True:
            received, frame_id, body = await self.received.get()
            if received == kind:
                return frame_id, body

    @staticmethod
    def welcome(peer: Peer, frame_id: int, body: bytes) -> None:
        node = peer.node
        peer.send(
            wire.WELCOME,
            frame_id,
            wire.Welcome(
                1,
                node.name,
                node.cluster,
                node.revision,
                node.ping_ms,
                node.deadline_ms,
                node.members,
                node.leader,
                stale_ms=node.stale_ms,
                traffic_ms=node.traffic_ms,
            ),
        )

    async def expect_watch(self) -> tuple[int, wire.Watch]:
        """Wait for the next WATCH, and return its id and request."""
        watch_id, body = await self.expect(wire.WATCH)
        return watch_id, wire.decode_watch(body)

    async def confirmed(self, watch_id: int, revision: int) -> None:
        """Request a confirmation, and wait until the client has applied the earlier events."""
        self.peer.send(wire.CONFIRM, watch_id, revision)
        assert await self.expect(wire.SEEN) == (watch_id, wire.encode(revision))

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        peer = Peer(self, writer)
        self.peers.append(peer)
        frames = FrameReader(1 << 20)
        while chunk := await reader.read(1 << 20):
            for kind, frame_id, body in frames.feed(chunk):
                self._receive(peer, kind, frame_id, body)

    def _receive(self, peer: Peer, kind: int, frame_id: int, body: bytes) -> None:
        if self.is_silent:
            return
        if kind == wire.PING and kind not in self.responders:
            peer.send(wire.PONG, frame_id)
            self.pings.release()
            return
        if kind in self.responders:
            self.responders[kind](peer, frame_id, body)
        self.received.put_nowait((kind, frame_id, body))


@asynccontextmanager
async def scripted(port: int = 0) -> AsyncIterator[ScriptedNode]:
    node = ScriptedNode()
    async with tcp_server(node.serve, port) as bound_port:
        node.address, node.name = Address("127.0.0.1", bound_port), f"n{bound_port}"
        yield node


@asynccontextmanager
async def client_and_node() -> AsyncIterator[tuple[Registry, ScriptedNode]]:
    async with scripted() as node, connect_here(str(node.address)) as registry:
        yield registry, node


def reports_status(peer: Peer, frame_id: int, body: bytes) -> None:
    """Respond to a STATUS with the node's current cluster, revision and age."""
    node = peer.node
    status = wire.NodeStatus(
        "n",
        "",
        node.cluster,
        "raft",
        "",
        "",
        1,
        node.revision,
        True,
        True,
        0,
        1,
        1,
        0,
        1,
        0,
        [],
        1,
        [],
        age_ms=node.stale_ms,
    )
    peer.send(wire.STATE, frame_id, status)


def registers_all(peer: Peer, frame_id: int, body: bytes) -> None:
    """Respond to a WRITE by accepting every command. Registrations get incarnation 7."""
    commands = provider_wire.decode_write(body)
    peer.node.revision += 1
    outcomes: list[Outcome] = [7 if isinstance(c, Register) else 0 for c in commands]
    peer.send(wire.OUTCOMES, frame_id, provider_wire.Outcomes(peer.node.revision, outcomes))


def attaches(peer: Peer, frame_id: int, body: bytes) -> None:
    """Respond to an ATTACH or DETACH without listing the session's instances."""
    peer.send(wire.OUTCOMES, frame_id, provider_wire.Outcomes(peer.node.revision, [1]))


def attaches_holding(*holds: tuple[str, str, int]) -> Responder:
    """Return a responder for ATTACH that lists these instances as the session's."""

    def respond(peer: Peer, frame_id: int, body: bytes) -> None:
        held = [wire.Holding(*each) for each in holds]
        peer.send(wire.OUTCOMES, frame_id, provider_wire.Attached(peer.node.revision, [1], held))

    return respond
