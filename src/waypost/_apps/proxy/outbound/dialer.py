"""Opens the connections to instances, in plaintext, with TLS or with mutual TLS.

With mutual TLS, a connection is one use of a TLS connection to the instance's inbound proxy (see
``_base.net.reusable_tls``), and the dialer keeps the spares. Each use begins with a status line
from the inbound proxy, which accepts or denies the caller.
"""

import asyncio
import errno
import ssl
from collections.abc import Callable, Container, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Final

from waypost._apps.proxy.errors import ProxyError
from waypost._base.net.connection import Connection, Connections
from waypost._base.net.reusable_tls import ReusableTls
from waypost._base.net.round_trip import round_trip_s
from waypost._base.net.tls import TlsTransport
from waypost._base.protocol.access.mutual_tls import (
    ACCEPTED,
    DENIED,
    PROXIED,
    SILENCE_S,
    SPARE_S,
    SPARES_MAX,
    reuse_limit_s,
)
from waypost._base.protocol.calls.destinations import Destination

# The maximum length of an inbound proxy's status line, which fits a reason with the longest names.
_STATUS_BYTES_MAX: Final = 2_048

# How often a failed handshake is repeated, if its first message (the hello) may have been late.
_LATE_HELLOS_MAX: Final = 2

# Called whenever the instance has completed a step of a new connection.
Heard = Callable[[], None]


class Dialer:
    """Opens the connections of one local port."""

    def __init__(self, connections: Connections, tls_context: Callable[[], ssl.SSLContext]) -> None:
        self._connections = connections
        self._tls_context = tls_context
        self._loop = asyncio.get_running_loop()

        # The connections that can carry another use, as an ordered set with the newest last.
        self.spares: dict[_ToInboundProxy, None] = {}

    async def dial[C: Connection](
        self,
        to: Destination,
        make: Callable[[Connections], C],
        limit_s: float,
        heard: Heard = lambda: None,
        alpn: Sequence[str] = (),
    ) -> C:
        """Return a new connection, whose TLS offers the protocols in ``alpn``.

        ``make`` creates the connection's protocol object. ``limit_s`` is how long the caller waits
        for the next call of ``heard``, which the try with a spare must not use up.

        Raises:
            OSError: The connection has failed.
            ProxyError: The instance's inbound proxy does not admit this caller.
        """
        new_connection = partial(make, self._connections)
        if to.mutual_tls is not None:
            reused = await self._reuse(to, new_connection, limit_s)
            return reused or await self._dial_inbound_proxy(to, new_connection, heard)
        if not to.uses_tls:
            _, connection = await self._loop.create_connection(new_connection, to.host, to.port)
            heard()
            return connection

        context = self._tls_context()
        context.options |= ssl.OP_NO_RENEGOTIATION
        context.set_alpn_protocols(alpn)  # The transport copies them before another task runs.
        # Use Waypost's own TLS transport. That of uvloop 0.24 loses data if the server closes while
        # reading is paused.
        tls = await self._shake_hands(TlsTransport(context, to.name), to, heard)
        connection = new_connection()
        tls.start(connection)
        return connection

    def close_spares(self, but: Container[tuple[str, int]]) -> None:
        """Close the spares that lead to other hosts and ports than these."""
        for spare in list(self.spares):
            if (spare.to.host, spare.to.port) not in but:
                spare.close()

    async def _shake_hands(self, tls: TlsTransport, to: Destination, heard: Heard) -> TlsTransport:
        """Connect and complete the TLS handshake. Clean up if either step fails."""
        with ExitStack() as on_error:
            on_error.callback(tls.handshake.cancel)
            await self._loop.create_connection(lambda: tls, to.host, to.port)
            on_error.callback(tls.abort)
            heard()
            await tls.handshake
            heard()
            on_error.pop_all()
        return tls

    async def _reuse[C: Connection](
        self, to: Destination, new_connection: Callable[[], C], limit_s: float
    ) -> C | None:
        """Return a connection over a spare, or None if there is no spare that works."""
        spare = next((spare for spare in reversed(self.spares) if spare.to == to), None)
        if spare is None:
            return None
        del self.spares[spare]

        if not (spare.has_expired or spare.transport.is_closing()):
            status = _StatusReader(new_connection)
            spare.reuse(status)
            # A spare that stays silent for too long counts as a lost connection.
            wait_s = reuse_limit_s(limit_s, round_trip_s(spare.transport.get_extra_info("socket")))
            timer = self._loop.call_later(wait_s, status.connection_lost, TimeoutError())
            try:
                return await status.accepted
            except ConnectionRefusedError:  # The spare works, but the program does not.
                raise
            except OSError:  # The spare is broken, and is closed below.
                pass
            except BaseException:
                spare.close()
                raise
            finally:
                timer.cancel()

        # The spare is unusable. Also close the older ones, because a firewall that has forgotten
        # one connection has probably forgotten those too.
        older_spares = [other for other in self.spares if other.to == to]
        for unusable in (spare, *older_spares):
            unusable.close()  # An abort could discard the last data of the previous use.
        return None

    async def _dial_inbound_proxy[C: Connection](
        self,
        to: Destination,
        new_connection: Callable[[], C],
        heard: Heard,
        retries_left: int = _LATE_HELLOS_MAX,
    ) -> C:
        """Open a new connection to an inbound proxy, and wait for its status line."""
        context = to.mutual_tls.certificate.context(PROXIED)
        began_s = self._loop.time()
        tls = TlsTransport(context, to.mutual_tls.server_name, is_mutual=True)
        try:
            await self._shake_hands(tls, to, heard)
        except ssl.SSLError, ConnectionResetError:
            # The inbound proxy takes a caller that is silent for ``SILENCE_S`` for a plaintext one,
            # and passes on the greeting of a server such as MySQL. That breaks the handshake, so
            # try again if the hello may have been that late.
            if retries_left and self._loop.time() - began_s >= SILENCE_S:
                return await self._dial_inbound_proxy(to, new_connection, heard, retries_left - 1)
            raise

        try:
            reusable = _ToInboundProxy(self._connections, tls, to, self.spares)
            status = _StatusReader(new_connection)
            reusable.start(status)
            return await status.accepted
        except BaseException:
            tls.abort()
            raise


class _ToInboundProxy(ReusableTls):
    """A TLS connection that is among the dialer's spares between its uses."""

    spare_s_max = SPARE_S

    def __init__(
        self,
        open_connections: Connections,
        tls: TlsTransport,
        to: Destination,
        spares: dict[_ToInboundProxy, None],
    ) -> None:
        super().__init__(open_connections, tls)
        self.to = to
        self._spares = spares

    def on_spare(self) -> None:
        self._spares[self] = None
        if len(self._spares) > SPARES_MAX:
            oldest = next(iter(self._spares))
            oldest.close()

    def close(self) -> None:
        self._spares.pop(self, None)
        super().close()

    def connection_lost(self, exc: Exception | None) -> None:
        self._spares.pop(self, None)
        super().connection_lost(exc)


class _StatusReader[C: Connection](asyncio.Protocol):
    """Reads the line with which an inbound proxy says whether a connection reaches the program.

    No request is sent before that line, so any request can go to another instance.
    """

    _transport: asyncio.BaseTransport

    def __init__(self, new_connection: Callable[[], C]) -> None:
        self._new_connection = new_connection
        self._input = b""
        self.accepted: asyncio.Future[C] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._input += data
        line, has_end, rest = self._input.partition(b"\n")
        is_complete = has_end or len(line) > _STATUS_BYTES_MAX
        if self.accepted.done() or not is_complete:
            return

        status, _, why = line[:_STATUS_BYTES_MAX].partition(b" ")
        if status == ACCEPTED:
            connection = self._new_connection()
            self._transport.set_protocol(connection)
            connection.connection_made(self._transport)
            self.accepted.set_result(connection)
            if rest:
                connection.data_received(rest)
        elif status == DENIED:
            error = ProxyError("http_request_denied", why.decode(errors="replace"))
            self.accepted.set_exception(error)
        else:  # The inbound proxy could not reach its program.
            self.accepted.set_exception(ConnectionRefusedError(errno.ECONNREFUSED, ""))

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.accepted.done():
            self.accepted.set_exception(exc or ConnectionResetError())
