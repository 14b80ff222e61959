"""A client-side TLS transport on top of a TCP transport.

asyncio's own TLS transport holds a 256 KB buffer per connection, and allocates two more for every
read. That is most of the memory of a client, and a third of the CPU time of an idle one.

The context must forbid renegotiation, as TLS 1.3 does, so that no write has to wait for a read.
The protocol's ``eof_received`` is called only after the server's ``close_notify``.
"""

import asyncio
import ssl
import threading
from contextlib import suppress
from typing import Any, Final, cast

_RECORD_BYTES: Final = 16 << 10
"""The maximum payload of a TLS record (RFC 8446, section 5.1), and therefore of one read."""
_BUFFER_BYTES: Final = 64 << 10
"""The size of one read from the socket.

asyncio reads 256 KB by default, for which the allocator maps and unmaps memory every time.
"""


class _ReadBuffer(threading.local):
    """The buffer that the connections of a thread share, because each read is copied at once."""

    def __init__(self) -> None:
        self.view = memoryview(bytearray(_BUFFER_BYTES))


_buffer: Final = _ReadBuffer()


class TlsTransport(asyncio.BufferedProtocol, asyncio.Transport):
    """The protocol of a TCP connection, and the transport of the protocol that runs inside TLS.

    Wait for ``handshake``, check the certificate, and then call ``start``. The protocol must write
    first, because the last message of the handshake waits for that write. The server then reads
    both together.
    """

    def __init__(self, context: ssl.SSLContext, server_hostname: str) -> None:
        super().__init__()
        self.handshake: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        """A future for the server's certificate, in DER encoding. It can fail with ``OSError``."""
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, False, server_hostname)
        self._tcp: asyncio.Transport
        self._protocol: asyncio.Protocol | None = None
        self._error: ssl.SSLError | None = None

    def start(self, protocol: asyncio.Protocol) -> None:
        """Connect ``protocol``, or raise ``ConnectionResetError`` if the server has closed."""
        if self.is_closing():
            raise ConnectionResetError
        self._protocol = protocol
        protocol.connection_made(self)
        if self._incoming.pending:
            self._process()

    # The transport for the inner protocol

    def write(self, data: "bytes | bytearray | memoryview[Any]") -> None:
        if not self._tcp.is_closing():
            self._tls.write(data)
            self._send()

    def close(self) -> None:
        """Send the remaining data and close, without waiting for the server's confirmation."""
        if not self._tcp.is_closing():
            with suppress(ssl.SSLError):
                self._tls.unwrap()
            self._send()
            self._tcp.close()

    def abort(self) -> None:
        self._tcp.abort()

    def is_closing(self) -> bool:
        return self._tcp.is_closing()

    def can_write_eof(self) -> bool:
        return False

    def get_write_buffer_size(self) -> int:
        return self._tcp.get_write_buffer_size()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = cast("asyncio.Protocol", protocol)

    def pause_reading(self) -> None:
        self._tcp.pause_reading()

    def resume_reading(self) -> None:
        self._tcp.resume_reading()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._tcp.get_extra_info(name, default)

    # Callbacks of the TCP transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._tcp = cast("asyncio.Transport", transport)
        self._process()

    def get_buffer(self, sizehint: int) -> memoryview:  # noqa: ARG002
        return _buffer.view

    def buffer_updated(self, nbytes: int) -> None:
        self._incoming.write(_buffer.view[:nbytes])
        self._process()

    def _process(self) -> None:
        records: list[bytes] = []
        try:
            if not self.handshake.done():
                self._tls.do_handshake()
                self.handshake.set_result(self._tls.getpeercert(binary_form=True) or b"")
                return
            while self._protocol is not None and self._incoming.pending:
                records.append(self._tls.read(_RECORD_BYTES))
                if not records[-1]:
                    break  # The server has sent close_notify.
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            self._error = error
        self._send()
        if self._protocol is not None and any(records):
            self._protocol.data_received(b"".join(records))
        if self._error is not None:
            self.abort()
        elif self._protocol is not None and records and not records[-1]:
            self._protocol.eof_received()
            self.close()

    def connection_lost(self, exc: Exception | None) -> None:
        protocol, self._protocol = self._protocol, None
        if protocol is not None:
            protocol.connection_lost(self._error or exc)
        elif not self.handshake.done():
            self.handshake.set_exception(self._error or exc or ConnectionResetError())

    def pause_writing(self) -> None:
        if self._protocol is not None:
            self._protocol.pause_writing()

    def resume_writing(self) -> None:
        if self._protocol is not None:
            self._protocol.resume_writing()

    def _send(self) -> None:
        if self._outgoing.pending and not self._tcp.is_closing():
            self._tcp.write(self._outgoing.read())
