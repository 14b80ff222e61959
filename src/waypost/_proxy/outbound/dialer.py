"""Opens the connections to instances."""

import asyncio
import ssl
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import TypeVar

from waypost._net.connection import Connection, Connections
from waypost._net.tls import TlsTransport
from waypost._protocol.calls.destinations import Destination

_C = TypeVar("_C", bound=Connection)


class Dialer:
    """Opens the connections of one local port."""

    def __init__(self, connections: Connections, tls_context: Callable[[], ssl.SSLContext]) -> None:
        self._connections, self._tls_context = connections, tls_context
        self._loop = asyncio.get_running_loop()

    async def dial(
        self, to: Destination, make: Callable[[Connections], _C], alpn: Sequence[str] = ()
    ) -> _C:
        """Return a new connection, or raise ``OSError``. TLS offers the protocols in ``alpn``."""
        if to.uses_tls:
            return await self._dial_with_tls(to, make, alpn)
        _, connection = await self._loop.create_connection(
            lambda: make(self._connections), to.host, to.port
        )
        return connection

    async def _dial_with_tls(
        self, to: Destination, make: Callable[[Connections], _C], alpn: Sequence[str]
    ) -> _C:
        context = self._tls_context()
        context.options |= ssl.OP_NO_RENEGOTIATION
        context.set_alpn_protocols(alpn)  # The transport copies them before any other task runs.
        # The TLS transport of uvloop 0.24 loses data if the server closes while reading is paused.
        tls = TlsTransport(context, to.name)
        with ExitStack() as on_error:
            on_error.callback(tls.handshake.cancel)
            await self._loop.create_connection(lambda: tls, to.host, to.port)
            on_error.callback(tls.abort)
            await tls.handshake
            tls.start(connection := make(self._connections))
            on_error.pop_all()
        return connection
