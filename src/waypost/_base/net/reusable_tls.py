"""A TLS connection to an inbound proxy that carries one connection of a program after another.

Each of those connections is one use of the TLS connection, which is kept as a spare between two
uses. The handshake begins the first use. Both sides then send frames, which start with a number of
four bytes, in network order:

- 0 ends the sender's output, like a half-close.
- 0xFFFFFFFF begins another use. Only the client sends it, after both sides have ended their output.
- Any other number is the length of the data that follows.

No byte can pass from one use to the next, because any frame out of this order ends the TLS
connection. So does a reset of a use, and data for a use that its receiver has closed.
"""

import asyncio
import ssl
import struct
from abc import abstractmethod
from time import monotonic, time
from typing import Any, Final, cast

from waypost._base.net.connection import Connection, Connections
from waypost._base.net.keepalive import prepare_close
from waypost._base.net.tls import TCP_TRANSPORT, TlsTransport

HEADER: Final = struct.Struct("!I")
_END = 0
_BEGIN = 0xFFFFFFFF
END_FRAME: Final = HEADER.pack(_END)
BEGIN_FRAME: Final = HEADER.pack(_BEGIN)
# How long a closed use waits for the peer's end. Most programs close as soon as they see ours.
_END_S: Final = 2.0


class ReusableTls(Connection):
    """The protocol of the TLS connection. It gives each use a transport of its own, a ``_Use``.

    The layers, from the top, are: the program's protocol, ``_Use``, this class, ``TlsTransport``
    (which is both ``_tls`` and the inherited ``transport``), and TCP.

    The connection goes through these states:

    1. In use, after ``begin``: ``_use`` is set, and both directions are open.
    2. Half ended: one direction has ended, in either order. ``end_output`` ends this side's, and
       ``_end_input`` the peer's. If the program closes the use, ``detach_use`` also clears
       ``_use``, and the connection only waits for the peer's end.
    3. Spare: the direction that ends second calls ``_finish``. Another use can then begin.

    The proxy checks each member of ``open_connections`` regularly, and closes them when it stops.
    During a use, the program's protocol is a member in place of this connection.
    """

    spare_s_max: float
    _first: asyncio.Protocol  # The protocol of the first use, from `start` until `connection_made`.

    def __init__(self, open_connections: Connections, tls: TlsTransport) -> None:
        """Prepare the protocol for a completed handshake. ``start`` connects it."""
        super().__init__(open_connections)
        self._tls = tls
        self._expires_at = ssl.cert_time_to_seconds(tls.peer_certificate["notAfter"])
        self._use: _Use | None = None
        self._is_sending = False  # Whether this side has yet to end its output of the latest use.
        self._is_receiving = False  # Whether the peer has yet to end its output of the latest use.
        self._closed_at_s = 0.0  # When the latest use was closed.
        self._header = b""  # The start of a header whose rest has not arrived.
        self._missing = 0  # The number of bytes of the current frame that have not arrived.

    @abstractmethod
    def on_spare(self) -> None:
        """Keep or close the connection, which can now carry another use."""

    def on_begin(self) -> None:
        """Handle the client's frame that begins another use.

        A server overrides this to call ``begin`` or ``close``. On a client, the frame is invalid.
        """
        self.transport.abort()

    @property
    def is_spare(self) -> bool:
        return not (self._is_sending or self._is_receiving)

    @property
    def has_expired(self) -> bool:
        """Whether a new handshake would refuse the peer's certificate."""
        return time() >= self._expires_at

    def start(self, protocol: asyncio.Protocol) -> None:
        """Begin the first use, or raise ``ConnectionResetError`` if the peer has closed."""
        self._first = protocol
        self._tls.start(self)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.begin(self._first)
        del self._first

    def reuse(self, protocol: asyncio.Protocol) -> None:
        """Begin another use of a spare, as the client."""
        self._tls.write(BEGIN_FRAME)
        self.begin(protocol)

    def begin(self, protocol: asyncio.Protocol) -> None:
        """Open both directions, and connect the protocol of a new use."""
        assert self.is_spare
        self._is_sending = True
        self._is_receiving = True
        self.open_connections.discard(self)
        self._use = _Use(self, self._tls, protocol)
        protocol.connection_made(self._use)

    def end_output(self) -> None:
        """End this side's direction of the current use, unless it has already ended."""
        if self._is_sending:
            self._is_sending = False
            self._tls.write(END_FRAME)
            if not self._is_receiving:
                self._finish()

    def detach_use(self) -> None:
        """Disconnect the protocol of the current use, so that it cannot affect a later one."""
        use = self._use
        if use is None:
            return

        self._use = None
        self._closed_at_s = monotonic()
        self.open_connections.add(self)
        use.detach()
        self.loop.call_soon(use.report_loss, None)
        if not self._tls.is_closing():
            self._tls.resume_reading()

    def _finish(self) -> None:
        """Make the connection a spare or close it, after both sides have ended their output."""
        self.detach_use()
        if self.is_full or self.has_expired or self._tls.is_closing():
            self.close()
        else:
            self.on_spare()

    def data_received(self, data: bytes) -> None:
        use = self._use
        size = len(data) - 4  # The size of the payload, if the read is one header and its payload.
        is_at_start = self._is_receiving and not (self._missing or self._header)
        if use and is_at_start and size > 0 and HEADER.unpack_from(data)[0] == size:
            use.protocol.data_received(data[4:])  # Most reads have exactly one frame.
        else:
            self._parse(self._header + data)

    def _parse(self, data: bytes) -> None:
        """Split the input into frames, which may begin or end in other reads."""
        chunks = list[bytes]()
        start = 0

        while start < len(data):
            if self._missing:
                chunk = data[start : start + self._missing]
                chunks.append(chunk)
                start += len(chunk)
                self._missing -= len(chunk)
                continue

            if len(data) - start < HEADER.size:
                break
            (number,) = HEADER.unpack_from(data, start)
            start += HEADER.size
            if number not in (_END, _BEGIN):
                self._missing = number
                continue

            self._deliver(chunks)
            self._control(number)
            if self._tls.is_closing():
                return

        self._header = data[start:]
        self._deliver(chunks)
        if self._missing and not self._is_receiving:
            self.transport.abort()

    def _deliver(self, chunks: list[bytes]) -> None:
        """Pass the collected data to the current use, and empty ``chunks``."""
        if not chunks:
            return
        data = b"".join(chunks)
        chunks.clear()

        if not self._is_receiving:
            self.transport.abort()
        elif self._use is None:  # The peer must learn that its data has no receiver.
            self.close()
        else:
            self._use.protocol.data_received(data)

    def _control(self, number: int) -> None:
        """Handle a ``_BEGIN`` or ``_END`` frame. One that is out of order ends the connection."""
        if self._tls.is_closing():
            return
        if number == _BEGIN and self.is_spare:
            self.on_begin()
        elif number == _END and self._is_receiving:
            self._end_input()
        else:
            self.transport.abort()

    def _end_input(self) -> None:
        # The use may have paused reading. It gets no more data, so read on to notice a reset.
        self._tls.resume_reading()

        use = self._use
        if use is not None:
            stays_open = use.protocol.eof_received()
            if not stays_open:
                use.close()

        # The calls above may have led to ``end_output``. This flag was still set, so that method
        # has not called ``_finish``, which must run only once.
        self._is_receiving = False
        if not self._is_sending:
            self._finish()

    def connection_lost(self, exc: Exception | None) -> None:
        self.open_connections.discard(self)
        use = self._use
        if use is not None:
            self._use = None
            use.detach()
            if exc is None and self._is_receiving:
                exc = ConnectionResetError()
            use.report_loss(exc)

    def pause_writing(self) -> None:
        self.is_full = True
        if self._use is not None:
            self._use.protocol.pause_writing()

    def resume_writing(self) -> None:
        self.is_full = False
        if self._use is not None:
            self._use.protocol.resume_writing()

    def on_writable(self) -> None:
        """Do nothing, because only a use has data to write."""

    def close(self) -> None:
        prepare_close(self.transport)  # A use may have changed the socket's options.
        super().close()

    def close_if_idle(self) -> None:
        """Close now, unless a use is in progress. The proxy calls this when it stops."""
        if self._use is None:
            self.close()

    def close_if_unused(self) -> None:
        """Close if the latest use has ended too long ago. The proxy calls this every second."""
        if self._use is not None:
            return

        unused_s = monotonic() - self._closed_at_s
        if self.is_spare:
            should_close = self.has_expired or unused_s > self.spare_s_max
        else:
            # The peer has yet to end the use. Wait at least until it has all output, because its
            # ``_END`` frame would hit a closed socket, whose reset discards the remaining output.
            should_close = unused_s > _END_S and not self.has_undelivered_output()
        if should_close:
            self.close()


class _Use(asyncio.Transport):
    """The transport of one use. Once it is detached, it has no access to the TLS connection."""

    def __init__(
        self, connection: ReusableTls, tls: TlsTransport, protocol: asyncio.Protocol
    ) -> None:
        self.protocol = protocol
        self._connection: ReusableTls | None = connection
        self._tls: TlsTransport | None = tls
        # The transport below `_tls`. `is_closing` asks it directly, which saves a call.
        self._tcp: asyncio.Transport | None = tls.get_extra_info(TCP_TRANSPORT)
        self._can_write = True

    def detach(self) -> None:
        self._connection = None
        self._tls = None
        self._tcp = None

    def report_loss(self, error: Exception | None) -> None:
        protocol = self.protocol
        self.protocol = asyncio.Protocol()  # Break the reference cycle with the old protocol.
        protocol.connection_lost(error)

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        if data and self._can_write and self._tls is not None:
            self._tls.write(HEADER.pack(len(data)) + data)

    def write_eof(self) -> None:
        self._can_write = False
        if self._connection is not None:
            self._connection.end_output()

    def can_write_eof(self) -> bool:
        return True

    def close(self) -> None:
        connection = self._connection
        if connection is not None and not self.is_closing():
            connection.detach_use()
            connection.end_output()

    def abort(self) -> None:
        if self._tls is not None:
            self._tls.abort()

    def is_closing(self) -> bool:
        return self._tcp is None or self._tcp.is_closing()

    def pause_reading(self) -> None:
        if self._tls is not None:
            self._tls.pause_reading()

    def resume_reading(self) -> None:
        if self._tls is not None:
            self._tls.resume_reading()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self.protocol = cast("asyncio.Protocol", protocol)

    def get_write_buffer_size(self) -> int:
        return 0 if self._tls is None else self._tls.get_write_buffer_size()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return default if self._tls is None else self._tls.get_extra_info(name, default)
