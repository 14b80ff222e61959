"""Gives aiohttp its connections with mutual TLS from the client's spares, which saves handshakes.

See ``_client/consumer/spares.py``. A spare outlives the session and the event loop that opened it,
so the transport only borrows its socket, which the loop's own transports cannot do.
"""

import asyncio
import ssl
from collections import deque
from collections.abc import Awaitable, Callable
from math import inf
from typing import Any, Final

import aiohappyeyeballs
import aiohttp

from waypost._base.net.silence import silence_timeout
from waypost._client.calls.mutual_tls import MutualTls
from waypost._client.consumer.spares import RECORD_BYTES, Spares, TlsConnection, frames_of

# The unsent output above which the protocol must pause, as in asyncio.
_FULL_BYTES: Final = 64 << 10

# The number of reads of one frame after which the loop's other connections get their turn.
_READS_MAX: Final = 16

_WOULD_BLOCK: Final = ssl.SSLWantReadError, ssl.SSLWantWriteError


async def create_connection(
    original: Callable[..., Awaitable[Any]], make_protocol: Callable[[], Any], **options: Any
) -> Any:
    """Return a transport and its protocol, like the connector's method ``original``.

    aiohttp has one timeout for TCP and TLS together. The short connect timeout of a call begins
    again when the instance has accepted the connection, but the caller's own timeout does not.
    """
    attempt = getattr(options["req"], "waypost_attempt", None)
    if attempt is None or attempt.tls_timeout is None:
        return await original(make_protocol, **options)

    limit_s = options["timeout"].sock_connect or inf
    options["timeout"] = attempt.tls_timeout
    context = options.get("ssl")
    async with silence_timeout(limit_s) as silence:
        if type(context) is MutualTls and context.spares is not None:
            tls = await _begin_use(context, limit_s, silence.heard, options)
            if tls is not None:
                protocol = make_protocol()
                return UseTransport(tls, context.spares, protocol), protocol
            silence.heard()  # The inbound proxy has refused the use.

        def begin_handshake() -> Any:
            silence.heard()
            return make_protocol()

        return await original(begin_handshake, **options)


async def _begin_use(
    context: MutualTls, limit_s: float, heard: Callable[[], None], options: dict[str, Any]
) -> TlsConnection | None:
    """Call ``MutualTls.begin_use``, and raise its errors as aiohttp would."""
    addresses = options["addr_infos"]
    library: Any = aiohappyeyeballs

    async def open_socket() -> Any:
        sock = await library.start_connection(addresses, happy_eyeballs_delay=0.25)
        heard()
        return sock

    key = options["req"].connection_key
    try:
        async with asyncio.timeout(options["timeout"].sock_connect or None):
            return await context.begin_use(
                tuple(addresses), open_socket, limit_s, is_blocking=False
            )
    except ssl.CertificateError as error:
        raise aiohttp.ClientConnectorCertificateError(key, error) from error
    except ssl.SSLError as error:
        raise aiohttp.ClientConnectorSSLError(key, error) from error
    except OSError as error:
        if isinstance(error, TimeoutError) and error.errno is None:
            raise
        raise aiohttp.ClientConnectorError(key, error) from error


class UseTransport(asyncio.Transport):
    """The transport of one use. Once it has ended, it has no access to the TLS connection."""

    def __init__(self, tls: TlsConnection, spares: Spares, protocol: asyncio.Protocol) -> None:
        sock = tls.sock
        super().__init__(
            {
                "sslcontext": sock.context,
                "peercert": sock.getpeercert(),
                "sockname": sock.getsockname(),
                "peername": tls.peer_address,
            }
        )
        self._tls: TlsConnection | None = tls
        self._spares = spares
        self._protocol = protocol
        self._loop = asyncio.get_running_loop()
        self._descriptor = sock.fileno()
        self._output = deque[memoryview]()  # The frames that the socket has yet to take.
        self._output_bytes = 0
        self._is_closing = False
        self._is_full = False
        protocol.connection_made(self)
        self.resume_reading()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name in ("socket", "ssl_object") and self._tls is not None:
            return self._tls.sock
        return super().get_extra_info(name, default)

    def is_closing(self) -> bool:
        return self._is_closing

    def pause_reading(self) -> None:
        if not self._is_closing:
            self._loop.remove_reader(self._descriptor)

    def resume_reading(self) -> None:
        if not self._is_closing:
            self._loop.add_reader(self._descriptor, self._read)

    def _read(self) -> None:
        tls = self._tls
        assert tls is not None
        parts: list[bytes] = []
        has_ended = False
        failure: Exception | None = None
        try:
            while part := tls.read(RECORD_BYTES):
                parts.append(part)
                # The loop would not report the input that OpenSSL has already taken.
                if not (tls.sock.pending() or (tls.has_unread_data and len(parts) < _READS_MAX)):
                    break
            has_ended = not part
        except _WOULD_BLOCK:
            pass
        except OSError as error:
            failure = error

        try:
            if parts:
                self._protocol.data_received(b"".join(parts))
            if has_ended and self._tls is not None:
                self._protocol.eof_received()
        except Exception as error:  # noqa: BLE001 (the protocol gets it back, as in asyncio)
            failure = error
        if has_ended or failure:
            self._end(failure)

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        if self._is_closing:
            return
        for frame in frames_of(data):
            self._output.append(memoryview(frame))
            self._output_bytes += len(frame)
            if len(self._output) == 1:  # No earlier frame waits for the socket.
                self._send()
                if self._tls is None:
                    return
                if self._output:
                    self._loop.add_writer(self._descriptor, self._on_writable)

        if self._output_bytes > _FULL_BYTES and not self._is_full:
            self._is_full = True
            self._protocol.pause_writing()

    def _send(self) -> None:
        assert self._tls is not None
        try:
            while self._output:
                count = self._tls.sock.send(self._output[0])
                self._output_bytes -= count
                if rest := self._output.popleft()[count:]:
                    self._output.appendleft(rest)
        except _WOULD_BLOCK:
            pass
        except OSError as error:
            self._end(error)

    def _on_writable(self) -> None:
        self._send()
        if self._output or self._tls is None:
            return
        self._loop.remove_writer(self._descriptor)
        if self._is_full:
            self._is_full = False
            self._protocol.resume_writing()
        if self._is_closing and not self._output:
            self._end(None)

    def get_write_buffer_size(self) -> int:
        return self._output_bytes

    def can_write_eof(self) -> bool:
        return False

    def close(self) -> None:
        self.pause_reading()
        self._is_closing = True
        if not self._output:
            self._end(None)

    def abort(self) -> None:
        """End the use at once. aiohttp also ends its idle connections in this way."""
        self._end(None)

    def _end(self, error: Exception | None) -> None:
        tls = self._tls
        if tls is None:
            return
        self.pause_reading()
        self._tls = None
        self._is_closing = True

        if self._output or error:
            self._output.clear()
            self._output_bytes = 0
            self._loop.remove_writer(self._descriptor)
            tls.sock.close()
        else:
            self._spares.end_use(tls)
        self._loop.call_soon(self._protocol.connection_lost, error)
        self._protocol = asyncio.Protocol()  # Break the reference cycle.
