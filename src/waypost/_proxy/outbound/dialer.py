"""Opens the connections to instances."""

import asyncio
import errno
import ssl
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Final, Generic, TypeVar

from waypost._net.connection import Connection, Connections
from waypost._net.tls import TlsTransport
from waypost._protocol.access.mutual_tls import ACCEPTED, DENIED, PROXIED
from waypost._protocol.calls.destinations import Destination
from waypost._proxy.errors import ProxyError

_C = TypeVar("_C", bound=Connection)
_STATUS_BYTES_MAX: Final = 2_048
"""The length of an inbound proxy's status line, which fits a reason with the longest names."""


class Dialer:
    """Opens the connections of one local port."""

    def __init__(self, connections: Connections, tls_context: Callable[[], ssl.SSLContext]) -> None:
        self._connections, self._tls_context = connections, tls_context
        self._loop = asyncio.get_running_loop()

    async def dial(
        self, to: Destination, make: Callable[[Connections], _C], alpn: Sequence[str] = ()
    ) -> _C:
        """Return a new connection, whose TLS offers the protocols in ``alpn``.

        Raises:
            OSError: The connection has failed.
            ProxyError: The instance's inbound proxy does not admit this caller.
        """
        if to.uses_tls:
            return await self._dial_with_tls(to, make, alpn)
        _, connection = await self._loop.create_connection(
            lambda: make(self._connections), to.host, to.port
        )
        return connection

    async def _dial_with_tls(
        self, to: Destination, make: Callable[[Connections], _C], alpn: Sequence[str]
    ) -> _C:
        # The TLS transport of uvloop 0.24 loses data if the server closes while reading is paused.
        if (mutual := to.mutual_tls) is not None:
            context = mutual.certificate.context(PROXIED)
            tls = TlsTransport(context, mutual.server_name, is_mutual=True)
        else:
            context = self._tls_context()
            context.options |= ssl.OP_NO_RENEGOTIATION
            context.set_alpn_protocols(alpn)  # The transport copies them before another task runs.
            tls = TlsTransport(context, to.name)
        with ExitStack() as on_error:
            on_error.callback(tls.handshake.cancel)
            await self._loop.create_connection(lambda: tls, to.host, to.port)
            on_error.callback(tls.abort)
            await tls.handshake
            if mutual is None:
                tls.start(connection := make(self._connections))
            else:
                tls.start(status := _StatusReader(tls, partial(make, self._connections)))
                connection = await status.accepted
            on_error.pop_all()
        return connection


class _StatusReader(asyncio.Protocol, Generic[_C]):
    """Reads the line with which an inbound proxy says whether a connection reaches the program.

    No request is sent before that line, so any request can go to another instance.
    """

    def __init__(self, tls: TlsTransport, make: Callable[[], _C]) -> None:
        self._tls, self._make, self._input = tls, make, b""
        self.accepted: asyncio.Future[_C] = asyncio.get_running_loop().create_future()

    def data_received(self, data: bytes) -> None:
        self._input += data
        line, has_end, rest = self._input.partition(b"\n")
        if self.accepted.done() or not (has_end or len(line) > _STATUS_BYTES_MAX):
            return
        status, _, why = line[:_STATUS_BYTES_MAX].partition(b" ")
        if status == ACCEPTED:
            self._tls.set_protocol(connection := self._make())
            connection.connection_made(self._tls)
            self.accepted.set_result(connection)
            if rest:
                connection.data_received(rest)
        elif status == DENIED:
            error = ProxyError("http_request_denied", why.decode(errors="replace"))
            self.accepted.set_exception(error)
        else:
            self.accepted.set_exception(ConnectionRefusedError(errno.ECONNREFUSED, ""))

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.accepted.done():
            self.accepted.set_exception(exc or ConnectionResetError())
