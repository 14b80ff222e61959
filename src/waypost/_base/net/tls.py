"""A TLS transport on top of a TCP transport, its contexts, and the first bytes of a handshake.

asyncio's own TLS transport holds a 256 KB buffer per connection, and allocates two more for every
read. That is most of the memory of a client, and a third of the CPU time of an idle one. It also
sends no alert for a refused certificate, and loses a response after a half-close.

The context must forbid renegotiation, as TLS 1.3 does, so that no write has to wait for a read.

The protocol's ``eof_received`` is called only after the peer's ``close_notify``, which is the TLS
message that marks the regular end of its output.
"""

import _ssl
import asyncio
import os
import re
import ssl
import threading
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, cast
lazy import tempfile

from waypost._base.user_files import read_user_file

# The start of a record with a ClientHello (RFC 8446, sections 4.1.2 and 5.1). The first byte alone
# proves nothing, because a message of MongoDB begins with its length.
_TLS_HELLO: Final = re.compile(
    rb"\x16\x03[\x00-\x03][\x00-\x40].\x01\x00..\x03[\x00-\x03]", re.DOTALL
)

# A match of `_TLS_HELLO`, which completes an input that is too short for the pattern.
_SOME_HELLO: Final = b"\x16\x03\x01\x01\x00\x01\x00\x00\xfc\x03\x03"

# The maximum payload of a TLS record (RFC 8446, section 5.1), and therefore of one read.
_RECORD_BYTES: Final = 16 << 10

# The size of one read from the socket. asyncio reads 256 KB by default, for which the allocator
# maps and unmaps memory every time.
_BUFFER_BYTES: Final = 64 << 10

_ALERT_S: Final = 2.0  # How long a server keeps a connection after it has refused the handshake.
# The curve P-256. In OpenSSL 3.0, X25519 can take 5 times as long, and P-384 much longer.
KEY_EXCHANGE: Final = "prime256v1"
TCP_TRANSPORT: Final = "tcp_transport"  # The name for `get_extra_info` of the transport below TLS.


def is_tls_hello(received: bytes) -> bool:
    return _TLS_HELLO.match(received) is not None


def may_become_tls_hello(received: bytes) -> bool:
    """Return True if the bytes are the start of a hello, but too few to prove that."""
    missing = _SOME_HELLO[len(received) :]
    return bool(missing) and is_tls_hello(received + missing)


def standard_context() -> type[ssl.SSLContext]:
    """Return ``ssl.SSLContext``, even if a library has replaced that name.

    A constant would make gevent warn, because it lists every module that holds the class.
    """
    kinds: list[type[ssl.SSLContext]] = cast("Any", _ssl)._SSLContext.__subclasses__()
    return next(kind for kind in kinds if kind.__module__ == "ssl")


def verifying_context(ca_file: str | None = None, *, ca_text: str | None = None) -> ssl.SSLContext:
    """Create a client's context for a server whose certificate Waypost may not have issued.

    The context trusts the CAs in the PEM file or text, or else those of the system.

    Raises:
        OSError: The file cannot be read, or has no certificate.
    """
    with clean_copy(ca_file) as copy:
        return as_lenient_as_curl(ssl.create_default_context(cafile=copy, cadata=ca_text))


def as_lenient_as_curl(context: ssl.SSLContext) -> ssl.SSLContext:
    """Make a context accept the chains that curl 7.88 accepts, and return it."""
    # Python 3.13 and later demand extensions that a plain ``openssl req -x509`` omits.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    # A trusted certificate may be an intermediate CA, or the server's own.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


def mutual_context(
    key: bytes, chain: bytes, roots: bytes, protocols: Sequence[str], is_server: bool
) -> ssl.SSLContext:
    """Create a context that presents a certificate, and requires one that ``roots`` have signed."""
    # Two libraries replace ``ssl.SSLContext``. gevent installs a subclass that its sockets need, so
    # use that. truststore installs a wrapper that also trusts the system's roots, so avoid that.
    standard = standard_context()
    kind = ssl.SSLContext if standard in ssl.SSLContext.__mro__ else standard
    context = kind(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)

    settings = {
        "minimum_version": ssl.TLSVersion.TLSv1_3,
        "verify_mode": ssl.CERT_REQUIRED,
        "verify_flags": context.verify_flags | ssl.VERIFY_X509_STRICT,
    }
    for name, value in settings.items():
        # The standard class's setters break under truststore. Use those of its C base class, which
        # no library replaces.
        descriptor = getattr(standard.__base__, name)
        descriptor.__set__(context, value)

    context.set_ecdh_curve(KEY_EXCHANGE)
    context.hostname_checks_common_name = False
    context.load_verify_locations(cadata=roots.decode("ascii", "replace"))
    context.set_alpn_protocols(protocols)
    if is_server:
        context.num_tickets = 0  # A resumed session would skip the check of the expiry.
    load_chain(context, key, chain)
    return context


def load_chain(context: ssl.SSLContext, key: bytes, chain: bytes) -> None:
    """Load a PEM-encoded key and certificate chain into a TLS context.

    Python's ``ssl`` module can only load keys from a file. An in-memory file is used where
    possible, so that the key is not written to disk.
    """
    with _temporary_file() as path:
        path.write_bytes(key + b"\n" + chain)
        context.load_cert_chain(path, password="")  # Keep OpenSSL from prompting for a password.


@contextmanager
def clean_copy(path: str | None) -> Generator[Path | None]:
    """Yield a temporary copy of a user's PEM file for OpenSSL, or None if there is no path.

    OpenSSL would read an endless file forever, and would not say that a file is not UTF-8.
    """
    if not path:
        yield None
        return
    with _temporary_file() as copy:
        copy.write_bytes(read_user_file(path).encode())
        yield copy


@contextmanager
def _temporary_file() -> Generator[Path]:
    if hasattr(os, "memfd_create"):
        with os.fdopen(os.memfd_create("waypost"), "wb") as file:
            yield Path(f"/proc/self/fd/{file.fileno()}")
    else:
        # On Windows, OpenSSL could not open a NamedTemporaryFile while it is open here.
        with tempfile.TemporaryDirectory() as folder:
            yield Path(folder, "key.pem")


class _ReadBuffer(threading.local):
    """The buffer that the connections of a thread share, because each read is copied at once."""

    def __init__(self) -> None:
        self.view = memoryview(bytearray(_BUFFER_BYTES))


_buffer: Final = _ReadBuffer()


class TlsTransport(asyncio.BufferedProtocol, asyncio.Transport):
    """The protocol of a TCP connection, and the transport of the protocol that runs inside TLS.

    TLS runs on two memory buffers. Bytes from TCP go into ``_incoming``, from which ``_tls``
    decrypts them. ``_tls`` encrypts into ``_outgoing``, whose content is written to TCP.

    Wait for ``handshake``, check the certificate, and then call ``start``. The protocol must write
    first, because the last message of the handshake waits for that write. The server then reads
    both together.

    Under mutual TLS, the peer is one of Waypost's, which changes three things:

    - ``start`` sends the last message of the handshake at once, so either side may write first.
    - A half-close works.
    - Except for HTTP, an end without ``close_notify`` is reported as a reset.
    """

    def __init__(
        self, context: ssl.SSLContext, server_hostname: str | None, *, is_mutual: bool = False
    ) -> None:
        """Prepare the client's side, or the server's side if ``server_hostname`` is None."""
        super().__init__()
        self._is_mutual = is_mutual
        self._is_server = server_hostname is None
        self._has_sent_eof = False  # Whether this side has sent `close_notify`.
        self._has_received_eof = False  # Whether the peer's `close_notify` has arrived.
        self._has_closed = False  # Whether this side has ended the connection with `close`.

        # A future for the server's certificate, in DER encoding. It can fail with `OSError`.
        self.handshake: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(
            self._incoming, self._outgoing, self._is_server, server_hostname
        )
        self._tcp: asyncio.Transport
        # The protocol inside TLS, or None before `start` and after the connection is lost.
        self._protocol: asyncio.Protocol | None = None
        self._error: ssl.SSLError | None = None

    @property
    def protocol_name(self) -> str:
        """The protocol that ALPN has selected, or ""."""
        return self._tls.selected_alpn_protocol() or ""

    @property
    def peer_certificate(self) -> dict[str, Any]:
        return self._tls.getpeercert() or {}

    def take_over(self, tcp: asyncio.Transport, received: bytes) -> None:
        """Become the protocol of a connection whose first bytes have already been read."""
        tcp.set_protocol(self)
        self._incoming.write(received)
        self.connection_made(tcp)

    def start(self, protocol: asyncio.Protocol) -> None:
        """Connect ``protocol``, or raise ``ConnectionResetError`` if the server has closed."""
        if self.is_closing():
            raise ConnectionResetError
        self._protocol = protocol
        protocol.connection_made(self)

        # Deliver any input that came with the handshake. This also sends the last message of the
        # handshake, which under mutual TLS cannot wait, because the server may write first.
        if self._incoming.pending or self._is_mutual:
            self.buffer_updated(0)

    # The transport for the inner protocol

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        if not self._tcp.is_closing():
            self._tls.write(data)
            self._tcp.write(self._outgoing.read())

    def close(self) -> None:
        """Send the remaining data and close, without waiting for the server's confirmation."""
        if not self._tcp.is_closing():
            self._has_closed = True
            self.write_eof()
            self._tcp.close()

    def write_eof(self) -> None:
        if not self._has_sent_eof:
            self._has_sent_eof = True
            with suppress(ssl.SSLError):
                self._tls.unwrap()  # This produces ``close_notify``.
            self._send()

    def abort(self) -> None:
        self._tcp.abort()

    def is_closing(self) -> bool:
        return self._tcp.is_closing()

    def can_write_eof(self) -> bool:
        return self._is_mutual

    def get_write_buffer_size(self) -> int:
        return self._tcp.get_write_buffer_size()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = cast("asyncio.Protocol", protocol)

    def pause_reading(self) -> None:
        self._tcp.pause_reading()

    def resume_reading(self) -> None:
        self._tcp.resume_reading()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._tcp if name == TCP_TRANSPORT else self._tcp.get_extra_info(name, default)

    # Callbacks of the TCP transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._tcp = cast("asyncio.Transport", transport)
        self.buffer_updated(0)  # Begin the handshake.

    def get_buffer(self, sizehint: int) -> memoryview:  # noqa: ARG002
        return _buffer.view

    def buffer_updated(self, nbytes: int) -> None:
        """Process ``nbytes`` new bytes from the read buffer, and any input that is still waiting.

        This class calls it with 0 to process only the waiting input. Moving the shared code into
        another method would add a call to every read.
        """
        protocol = self._protocol
        incoming = self._incoming
        incoming.write(_buffer.view[:nbytes])

        if protocol is None:
            self._shake_hands()
            return
        if self._has_received_eof:
            incoming.read()  # Input after close_notify must not fill the memory.
            return

        records: list[bytes] = []
        try:
            while incoming.pending:
                record = self._tls.read(_RECORD_BYTES)
                if not record:
                    raise ssl.SSLZeroReturnError
                records.append(record)
        except ssl.SSLWantReadError:
            pass  # The rest of a record has yet to arrive.
        except ssl.SSLZeroReturnError:  # The peer has sent close_notify.
            self._has_received_eof = True
        except ssl.SSLError as error:
            self._error = error

        if self._outgoing.pending:
            self._send()
        if records:
            protocol.data_received(b"".join(records))

        if self._error is not None:
            self.abort()
        elif self._has_received_eof and self._protocol is not None:
            stays_open = self._protocol.eof_received() and self._is_mutual
            if not stays_open:
                self.close()

    def _shake_hands(self) -> None:
        if self.handshake.done():
            return
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            self._send()
        except ssl.SSLError as error:
            self._send()
            self._fail_handshake(error)
        else:
            self.handshake.set_result(self._tls.getpeercert(binary_form=True) or b"")

    def _fail_handshake(self, error: ssl.SSLError) -> None:
        """End a failed handshake. On a client, ``connection_lost`` then fails ``handshake``."""
        self._error = error
        if self._is_server:
            # Closing with unread input would send a reset, which can overtake the alert that tells
            # the client why it was refused. Discard the input for a while instead.
            self.handshake.set_exception(error)
            self._tcp.set_protocol(asyncio.Protocol())
            asyncio.get_running_loop().call_later(_ALERT_S, self._tcp.abort)
        else:
            self.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        protocol = self._protocol
        self._protocol = None
        error = self._error or exc
        if protocol is None:
            if not self.handshake.done():
                self.handshake.set_exception(error or ConnectionResetError())
            return

        # Anyone on the network can end the TCP connection without a ``close_notify``. HTTP notices
        # a truncated message itself. A tunnel would see a normal end, so it gets a reset instead.
        may_be_truncated = self._is_mutual and not (self._has_received_eof or self._has_closed)
        if error is None and may_be_truncated and self.protocol_name not in ("http/1.1", "h2"):
            error = ConnectionResetError()
        protocol.connection_lost(error)

    def pause_writing(self) -> None:
        if self._protocol is not None:
            self._protocol.pause_writing()

    def resume_writing(self) -> None:
        if self._protocol is not None:
            self._protocol.resume_writing()

    def _send(self) -> None:
        if self._outgoing.pending and not self._tcp.is_closing():
            self._tcp.write(self._outgoing.read())
