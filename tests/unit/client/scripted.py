"""A fake node that sends scripted frames over TCP.

Tests use it to trigger timeouts, disconnects and errors that a real node cannot produce on demand.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

from waypost._client.core import ClientCore
from waypost._client.options import ConnectOptions
from waypost._client.registry import Registry
from waypost._protocol import wire
from waypost._protocol.addresses import Address, parse_addresses
from waypost._protocol.commands import Outcome, Register
from waypost._protocol.frames import FrameReader, encode_frame

Responder = Callable[["Peer", int, bytes], None]


@asynccontextmanager
async def connect_here(
    addresses: str, *, cache_dir: Path | None = None, timeout: float = 5.0
) -> AsyncIterator[Registry]:
    """Connect as ``waypost.connect`` does, but live on the test's own event loop: for tests that
    look into the client, or count the turns of its loop."""
    options = ConnectOptions(
        addresses=parse_addresses(addresses), timeout_s=timeout, cache_dir=cache_dir
    )
    async with Registry(ClientCore(options)) as registry:
        yield registry


class Peer:
    """One connection of a client to the scripted node."""

    def __init__(self, node: "ScriptedNode", writer: asyncio.StreamWriter) -> None:
        self.node = node
        self.writer = writer
        self.chunks: list[list[int]] = []
        """The kinds of frames that came together."""

    def send(self, kind: int, frame_id: int, value: object = None) -> None:
        body = b"" if value is None else wire.encode(value)
        self.writer.write(encode_frame(kind, frame_id, body))

    def fault(self, frame_id: int, code: str, message: str = "no", **more: object) -> None:
        self.send(wire.FAULT, frame_id, wire.Fault(code, message, **more))  # type: ignore[arg-type]

    def close(self) -> None:
        self.writer.close()


class ScriptedNode:
    """Welcomes, answers pings and hellos, and leaves the rest to ``answers`` by kind of frame.

    Every frame but PING is put into ``heard`` as ``(kind, id, body)``.
    """

    def __init__(self) -> None:
        self.name = "n1"
        self.cluster = "c1"
        self.members: tuple[str, ...] = ()
        self.leader = ""
        self.revision = 1
        self.stale_ms = 0
        self.ping_ms = 1000
        self.deadline_ms = 5000
        self.responders: dict[int, Responder] = {wire.HELLO: ScriptedNode.welcome}
        self.is_silent = False
        self.peers: list[Peer] = []
        self.pings = asyncio.Semaphore(0)
        """Can be acquired once for each PING."""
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
            ),
        )

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        peer = Peer(self, writer)
        self.peers.append(peer)
        frames = FrameReader(1 << 20)
        try:
            while chunk := await reader.read(1 << 20):
                came = frames.feed(chunk)
                peer.chunks.append([kind for kind, _, _ in came])
                for kind, frame_id, body in came:
                    self._take(peer, kind, frame_id, body)
        except ConnectionError:
            pass
        finally:
            writer.close()

    def _take(self, peer: Peer, kind: int, frame_id: int, body: bytes) -> None:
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
async def scripted() -> AsyncIterator[ScriptedNode]:
    node = ScriptedNode()
    server = await asyncio.start_server(node.serve, "127.0.0.1", 0)
    node.address = Address("127.0.0.1", server.sockets[0].getsockname()[1])
    node.name = f"n{node.address.port}"
    try:
        yield node
    finally:
        # asyncio leaks a socket that it has accepted but not yet set up when the server closes.
        # Stop accepting, and give such a socket the loop iterations that it needs to reach serve().
        asyncio.get_running_loop().remove_reader(server.sockets[0])
        for _ in range(5):
            await asyncio.sleep(0)
        server.close()
        for peer in node.peers:
            peer.writer.transport.abort()  # whether the client has read everything or not
        await asyncio.sleep(0)


def registers_all(peer: Peer, frame_id: int, body: bytes) -> None:
    """Answer a WRITE as a node does that refuses nothing."""
    commands = wire.decode_write(body)
    peer.node.revision += 1
    outcomes: list[Outcome] = [7 if isinstance(c, Register) else 0 for c in commands]
    peer.send(wire.OUTCOMES, frame_id, wire.Outcomes(peer.node.revision, outcomes))


def attaches(peer: Peer, frame_id: int, body: bytes) -> None:
    """Answer an ATTACH, or a DETACH, as a node does that does not say what the session holds."""
    peer.send(wire.OUTCOMES, frame_id, wire.Outcomes(peer.node.revision, [1]))


def attaches_holding(*holds: tuple[str, str, int]) -> Responder:
    """Answer an ATTACH as a node does whose registry has these under the session."""

    def respond(peer: Peer, frame_id: int, body: bytes) -> None:
        held = [wire.Holding(*each) for each in holds]
        peer.send(wire.OUTCOMES, frame_id, wire.Attached(peer.node.revision, [1], held))

    return respond
