"""The state that the connections to one local port share, and the base of their calls."""

import asyncio
import ssl
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from time import monotonic
from typing import Final, TypeVar

from waypost._balance import Outcome
from waypost._calls.balancer import CallRouter
from waypost._calls.call import BalancedCall, shorter
from waypost._calls.failover import Step
from waypost._calls.instance_pools import InstancePools
from waypost._calls.route import Route
from waypost._client.consumer.service import StartedCall
from waypost._client.settings.lanes import Mark, mark_of
from waypost._net.connection import Connection, Connections
from waypost._net.tls import TlsTransport
from waypost._os.log_limit import LogLimit
from waypost._os.safe_logging import SafeLogger
from waypost._protocol.calls.destinations import Destination
from waypost._protocol.schemes import TLS_SCHEMES
from waypost._proxy.errors import ProxyError, connect_error
from waypost._proxy.outbound.pools import ConnectionPool
from waypost._proxy.outbound.upstreams import Upstream
from waypost.errors import WaypostError
from waypost.model._names import split_lane

log = SafeLogger("waypost.client")

_LOG_EVERY_S: Final = 10.0
"""The minimum time between warnings of one type, so that failing calls cannot flood the log."""
_C = TypeVar("_C", bound=Connection)
_R = TypeVar("_R")


class LocalPort:
    """An upstream while the proxy serves it."""

    def __init__(
        self,
        upstream: Upstream,
        router: CallRouter,
        allowed_hosts: Sequence[str],
        tls_context: Callable[[], ssl.SSLContext],
    ) -> None:
        self.upstream, self.router, self.lane = upstream, router, router.own_lane
        self.allowed_hosts, self.tls_context = allowed_hosts, tls_context
        self.needs_tls = upstream.is_http and upstream.scheme in TLS_SCHEMES
        self.loop = asyncio.get_running_loop()
        self.pools = InstancePools(ConnectionPool)
        self.connections = Connections()
        self.has_had_request = False
        self.has_tcp_responses = False
        """Whether an instance has ever sent data. Some protocols, such as syslog, never do."""
        self._log_limit = LogLimit(1, _LOG_EVERY_S)

    def known_route(self, mark: Mark | None) -> Route | None:
        """Return the result of ``route`` in the usual case, without the cost of coroutines."""
        route = self.router.routes.get(self.upstream.host)
        return None if mark or route is None or route.service.must_catch_up() else route

    async def route(self, mark: Mark | None) -> Route:
        """Return the route for a call, or raise ``ProxyError``."""
        try:
            route = await self.router.find_async(self.upstream.host, mark=mark)
        except WaypostError as error:
            raise ProxyError("destination_unavailable", str(error)) from None
        assert route is not None, "A host under .waypost is always a service."
        if (traffic := route.service.traffic) is not None:
            name = split_lane(route.service.live_view.service)[0]
            if self.upstream.is_http or name not in traffic.proxied:
                traffic.proxied[name] = "proxy" if self.upstream.is_http else "tcp"
        return route

    async def watch(self) -> None:
        """Load the service and keep it loaded, so that a first call needs no registry."""
        try:
            for mark in None, mark_of("", self.lane):
                (route := await self.route(mark)).service.holders.add(self)
                if route.error is not None:
                    raise ProxyError("destination_unavailable", str(route.error))
        except ProxyError as error:
            self.warn(error)

    def close_unused(self) -> None:
        """Close the connections that no caller needs."""
        for pool in self.pools.take_unused():
            pool.close()
        for each in list(self.connections):
            each.close_if_unused()

    def warn(self, error: ProxyError) -> None:
        """Log an error, because a TCP caller gets no message, and many HTTP callers hide it."""
        if self._log_limit.admit(error.kind, monotonic()):
            log.warning("Cannot forward to %s. %s", self.upstream.host, error.text)


class ProxyCall(BalancedCall[_R]):
    """A call whose attempts raise ``ProxyError``."""

    port: LocalPort

    async def connect(self, to: Destination, make: Callable[[], _C]) -> _C:
        """Open a connection for the current attempt."""
        try:
            async with asyncio.timeout(shorter(None, min(self.connect_s, self.limit_s))):
                if to.uses_tls:
                    connection = await self._connect_with_tls(to, make)
                else:
                    _, connection = await self.port.loop.create_connection(make, to.host, to.port)
        except OSError as error:
            raise connect_error(error, to) from error
        connection.enable_keepalive()  # The caller's own probes test only the proxy.
        return connection

    async def _connect_with_tls(self, to: Destination, make: Callable[[], _C]) -> _C:
        # The TLS transport of uvloop 0.24 loses data if the server closes while reading is paused.
        context = self.port.tls_context()
        context.options |= ssl.OP_NO_RENEGOTIATION
        tls = TlsTransport(context, to.name)
        with ExitStack() as on_error:
            on_error.callback(tls.handshake.cancel)
            await self.port.loop.create_connection(lambda: tls, to.host, to.port)
            on_error.callback(tls.abort)
            await tls.handshake
            tls.start(connection := make())
            on_error.pop_all()
        return connection

    def after_error(self, started: StartedCall, error: BaseException) -> Step:
        if isinstance(error, ProxyError):  # Its traceback refers to the future that holds it.
            error.__traceback__ = None
        return super().after_error(started, error)

    def classify(self, error: Exception) -> Outcome:
        return error.outcome if isinstance(error, ProxyError) else "client_error"

    def is_timeout(self, error: Exception) -> bool:
        return isinstance(error, ProxyError) and error.kind == "http_response_timeout"

    def no_instance(self, why: str) -> Exception:
        return ProxyError("destination_unavailable", why)
