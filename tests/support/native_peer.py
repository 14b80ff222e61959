"""A test client that sends and receives individual native-protocol frames."""

import asyncio
import socket
from typing import Any

from tests.support.tcp import reset_on_close
from tests.support.waiting import TIMEOUT_S
from waypost._base.protocol.native import provider_wire, wire
from waypost._base.protocol.native.commands import ClientCommand, Outcome, Refused, Register
from waypost._base.protocol.native.frames import Frame, FrameReader, encode_frame
from waypost._client.link.connection import error_of
from waypost.model import Instance

RESPONSES = {
    wire.LOAD: {wire.PACE},
    wire.TRAFFIC: {wire.PACE},
    wire.ATTEMPTS: {wire.PIECE},
    wire.INSPECT: {wire.PIECE},
    wire.READY: {wire.PIECE},
    wire.SIGN: {wire.PIECE},
    wire.ADMISSION: {wire.PIECE},
    wire.PROTECTION: {wire.PIECE},
    wire.APPLICATION: {wire.PIECE},
    wire.ROLLOUT: {wire.PIECE},
    wire.CONFIGURE: {wire.PIECE},
    wire.HELLO: {wire.WELCOME},
    wire.WRITE: {wire.OUTCOMES},
    wire.ATTACH: {wire.OUTCOMES},
    wire.DETACH: {wire.OUTCOMES},
    wire.RESOLVE: {wire.RESOLVED},
    wire.LIST: {wire.SERVICES},
    wire.WATCH: {wire.SNAPSHOT, wire.CHANGES, wire.BOOKMARK},
    wire.DRAIN: {wire.DRAINED},
    wire.VERIFY: {wire.VERIFIED},
    wire.STATUS: {wire.STATE},
    wire.CLUSTER: {wire.MEMBERS},
    wire.CHECKS: {wire.CHECKED},
    wire.BACKUP: {wire.PIECE},
    wire.AUDIT: {wire.PIECE},
    wire.ACCESS_LOG: {wire.PIECE},
    wire.ACCESS: {wire.ALLOWED},
    wire.CERTIFICATE: {wire.PIECE},
    wire.LOGIN: {wire.PIECE},
    wire.STANDING: {wire.PIECE},
    wire.AGENT_REPORT: {wire.PIECE},
    wire.AGENT_RESULTS: {wire.PIECE},
    wire.AGENT_ENTRIES: {wire.PIECE},
    wire.AGENT_ACCOUNT: {wire.PIECE},
    wire.AGENT_DNS: {wire.PIECE},
    wire.LOCK: {wire.PIECE},
    wire.READ_KEYS: {wire.PIECE},
    wire.WRITE_KEYS: {wire.OUTCOMES},
    wire.WATCH_KEYS: {wire.KEY_CHANGES},
    wire.CONTACT: {wire.PIECE},
    wire.PING: {wire.PONG},
}
"""The kinds of frames with which a node may respond to each request, besides FAULT."""
WITHOUT_RESPONSE = {wire.CHOICE, wire.UNWATCH, wire.SEEN, wire.PONG}


class Peer:
    """A connection that reads and responds only when the test calls it."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._frames = FrameReader(wire.RESPONSE_BYTES_MAX)
        self._unread: list[Frame] = []
        self._last_id = 100
        self.responds_to_pings = False
        """Whether ``frame`` responds to PING frames and skips GOING frames."""

    @classmethod
    async def connect(cls, address: tuple[str, int], receive_bytes: int = 0) -> Peer:
        """Connect without a handshake. ``receive_bytes`` limits the receive buffers."""
        sock = socket.socket()
        sock.setblocking(False)
        if receive_bytes:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_bytes)
        try:
            await asyncio.get_running_loop().sock_connect(sock, address)
        except BaseException:
            sock.close()
            raise
        return cls(*await asyncio.open_connection(sock=sock, limit=receive_bytes or 1 << 16))

    # Sending

    def raw(self, *chunks: bytes) -> None:
        self._writer.write(b"".join(chunks))

    def send_frame(self, kind: int, frame_id: int, body: object = None) -> None:
        self.raw(encode_frame(kind, frame_id, b"" if body is None else wire.encode(body)))

    async def hello(self, client: str = "", *, token: str = "") -> wire.Welcome:
        self.send_frame(wire.HELLO, 1, wire.Hello(1, "a test", client, token))
        return wire.decode_welcome(await self.receive(wire.WELCOME, 1))

    def request(self, kind: int, body: object = None) -> int:
        self._last_id += 1
        self.send_frame(kind, self._last_id, body)
        return self._last_id

    async def write(self, *commands: ClientCommand) -> provider_wire.Outcomes:
        frame_id = self.request(wire.WRITE, list(commands))
        return provider_wire.decode_outcomes(await self.receive(wire.OUTCOMES, frame_id))

    async def register(self, service: str, instance_id: str, session: str = "", **more: Any) -> int:
        """Register, and return the incarnation."""
        instance = Instance(service, instance_id, "127.1.0.1", 1, **more)
        return number((await self.write(Register(instance, session))).outcomes[0])

    async def attach(self, session: str, *, ttl_ms: int = 9_000, grace_ms: int = 2_000) -> int:
        """Attach a session, and return its attachment."""
        frame_id = self.request(wire.ATTACH, provider_wire.AttachSession(session, ttl_ms, grace_ms))
        return number(
            provider_wire.decode_outcomes(await self.receive(wire.OUTCOMES, frame_id)).outcomes[0]
        )

    async def resolve(self, service: str) -> wire.Resolved:
        frame_id = self.request(wire.RESOLVE, wire.Resolve(service))
        return wire.decode_resolved(await self.receive(wire.RESOLVED, frame_id))

    async def fence(self) -> list[Frame]:
        """Make a round trip, and return the frames that arrived before its response."""
        frame_id = self.request(wire.PING)
        before: list[Frame] = []
        while (frame := await self.frame())[:2] != (wire.PONG, frame_id):
            before.append(frame)
        return before

    # Receiving

    async def frame(self) -> Frame:
        """Return the next frame. Raise ``EOFError`` if the node has closed the connection."""
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                while not self._unread:
                    chunk = await self._reader.read(1 << 20)
                    if not chunk:
                        raise EOFError
                    self._unread = self._frames.feed(chunk)
                kind, frame_id, body = self._unread.pop(0)
                is_routine = kind in (wire.PING, wire.GOING, wire.LEADING, wire.PROMPT)
                if not (self.responds_to_pings and is_routine):
                    return kind, frame_id, body
                if kind == wire.PING:
                    self.send_frame(wire.PONG, frame_id)

    async def some_bytes(self) -> bytes:
        """Read some bytes without parsing them."""
        async with asyncio.timeout(TIMEOUT_S):
            return await self._reader.read(1 << 16)

    async def receive(self, kind: int, frame_id: int) -> bytes:
        """Return the body of the next frame, which must have this kind and id.

        An unexpected FAULT frame raises the same error as in the client library.
        """
        received, received_id, body = await self.frame()
        if received == wire.FAULT != kind:
            raise error_of(wire.decode_fault(body))
        assert (received, received_id) == (kind, frame_id), (
            f"Unexpected frame {received} {received_id}: {body[:200]!r}"
        )
        return body

    async def fault(self, frame_id: int) -> wire.Fault:
        return wire.decode_fault(await self.receive(wire.FAULT, frame_id))

    async def receives_eof(self) -> bool:
        """Return True if the node closes the connection without sending another frame."""
        try:
            await self.frame()
        except EOFError:
            return True
        return False

    # Closing

    def close(self) -> None:
        """Close the connection gracefully, like a process that exits."""
        self._writer.close()

    def abort(self) -> None:
        self._writer.transport.abort()

    def reset(self) -> None:
        """End the connection with a TCP reset."""
        reset_on_close(self._writer.get_extra_info("socket"))
        self.abort()


def number(outcome: Outcome) -> int:
    """Return the result of a command that must have succeeded."""
    assert not isinstance(outcome, Refused), outcome.message
    return outcome


def refusal(outcomes: provider_wire.Outcomes) -> Refused:
    """Return the refusal of a write's only command."""
    (outcome,) = outcomes.outcomes
    assert isinstance(outcome, Refused), outcome
    return outcome
