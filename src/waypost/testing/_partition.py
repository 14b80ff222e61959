"""Cuts a connection without either end noticing: what a hung process looks like to a registry.

The client's end now talks to a stub that answers its pings and acknowledges all that it writes;
otherwise the client would notice, and connect again.  The registry's end gets a transport that
drops what is written: nothing comes from the client any more, and nothing reaches it.
"""

import asyncio
from collections.abc import Callable
from typing import Any

import msgspec

from waypost._protocol import wire
from waypost._protocol.frames import FrameReader, encode_frame
from waypost._server.api.native.connection import NativeConnection
from waypost.errors import ProtocolViolation


class Cut:
    """One connection, cut."""

    def __init__(self, connection: NativeConnection, revision: Callable[[], int]) -> None:
        transport = connection.transport
        assert transport is not None, "a connection that is gone cannot be cut"
        self._transport = transport
        self._null_transport = _NullTransport(connection)
        connection.transport = self._null_transport
        transport.set_protocol(_Acknowledger(transport, revision))
        transport.resume_reading()

    def break_off(self) -> None:
        """Let the registry find the connection closed."""
        self._null_transport.abort()

    def end(self) -> None:
        """Let both ends find it closed: the client comes back if it can."""
        self._null_transport.abort()
        self._transport.abort()


class _Acknowledger(asyncio.Protocol):
    """Acknowledges what a client writes, without doing it.

    Its answers name the registry's revision, because a client ignores older ones.
    """

    def __init__(self, transport: asyncio.Transport, revision: Callable[[], int]) -> None:
        self._transport = transport
        self._revision = revision
        self._reader: FrameReader | None = FrameReader(wire.REQUEST_BYTES_MAX)

    def data_received(self, data: bytes) -> None:
        if self._reader is None:
            return
        try:
            for frame in self._reader.feed(data):
                self._respond(*frame)
        except (ProtocolViolation, msgspec.MsgspecError):  # it was cut within a frame
            self._reader = None

    def _respond(self, kind: int, frame_id: int, body: bytes) -> None:
        if kind == wire.PING:
            self._transport.write(encode_frame(wire.PONG, frame_id))
        elif kind in (wire.WRITE, wire.ATTACH, wire.DETACH):
            commands = len(wire.decode_write(body)) if kind == wire.WRITE else 1
            outcomes = wire.encode(wire.Outcomes(self._revision(), [0] * commands))
            self._transport.write(encode_frame(wire.OUTCOMES, frame_id, outcomes))


class _NullTransport(asyncio.Transport):
    """Drops what is written."""

    def __init__(self, connection: NativeConnection) -> None:
        super().__init__()
        self._connection = connection
        self._is_closed = False

    def write(self, data: Any) -> None:
        pass

    def get_write_buffer_size(self) -> int:
        return 0

    def pause_reading(self) -> None:
        pass

    def resume_reading(self) -> None:
        pass

    def can_write_eof(self) -> bool:
        return False

    def is_closing(self) -> bool:
        return self._is_closed

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            asyncio.get_running_loop().call_soon(self._connection.connection_lost, None)

    def abort(self) -> None:
        self.close()
