"""Simulates a hung client by partitioning its connection without either side noticing.

The client is connected to a stub that responds to pings and acknowledges all writes, so that it
does not reconnect. The registry gets a transport that discards its output and never receives data.
"""

import asyncio
from collections.abc import Callable
from typing import Any

from waypost._decoding import UNDECODABLE
from waypost._protocol.native import provider_wire, wire
from waypost._protocol.native.frames import FrameReader, encode_frame
from waypost._server.api.native.connection import NativeConnection
from waypost.errors import ProtocolViolation
from waypost.model._limits import REQUEST_BYTES_MAX


class Cut:
    """A partitioned client connection."""

    def __init__(self, connection: NativeConnection, revision: Callable[[], int]) -> None:
        transport = connection.transport
        assert transport is not None, "Only an open connection can be partitioned."
        self._transport = transport
        self._null_transport = _NullTransport(connection)
        connection.transport = self._null_transport
        transport.set_protocol(_Acknowledger(transport, revision))
        transport.resume_reading()

    def break_off(self) -> None:
        """Close the registry's side of the connection."""
        self._null_transport.abort()

    def end(self) -> None:
        """Close both sides of the connection, so that the client reconnects."""
        self._null_transport.abort()
        self._transport.abort()


class _Acknowledger(asyncio.Protocol):
    """A stub server that acknowledges writes without applying them.

    The stub includes the registry's current revision in its responses, because clients ignore
    responses with an older revision.
    """

    def __init__(self, transport: asyncio.Transport, revision: Callable[[], int]) -> None:
        self._transport = transport
        self._revision = revision
        self._reader: FrameReader | None = FrameReader(REQUEST_BYTES_MAX)

    def data_received(self, data: bytes) -> None:
        if self._reader is None:
            return
        try:
            for frame in self._reader.feed(data):
                self._respond(*frame)
        # A parse error means that the partition began in the middle of a frame. Ignore all further
        # data on this connection.
        except (ProtocolViolation, *UNDECODABLE):
            self._reader = None

    def _respond(self, kind: int, frame_id: int, body: bytes) -> None:
        if kind == wire.PING:
            self._transport.write(encode_frame(wire.PONG, frame_id))
        elif kind in (wire.WRITE, wire.ATTACH, wire.DETACH):
            commands = len(provider_wire.decode_write(body)) if kind == wire.WRITE else 1
            outcomes = wire.encode(provider_wire.Outcomes(self._revision(), [0] * commands))
            self._transport.write(encode_frame(wire.OUTCOMES, frame_id, outcomes))


class _NullTransport(asyncio.Transport):
    """A transport that discards all writes."""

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
