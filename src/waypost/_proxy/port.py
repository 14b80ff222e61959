"""The state that the connections to one local port share, and the base of their calls."""

import asyncio
import socket
import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from time import monotonic
from typing import Final, TypeVar

from waypost._balance import Outcome
from waypost._calls.balancer import CallRouter
from waypost._calls.call import shorter
from waypost._calls.failover import Step
from waypost._calls.instance_pools import UNUSED_S, InstancePools
from waypost._calls.loops import AsyncCall
from waypost._calls.route import Route
from waypost._client.application import SafeLogger
from waypost._client.lanes import Mark, mark_of
from waypost._client.service import StartedCall
from waypost._log_limit import LogLimit
from waypost._protocol.destinations import Destination
from waypost._protocol.schemes import TLS_SCHEMES
from waypost._proxy.connection import Connection
from waypost._proxy.errors import ProxyError, connect_error
from waypost._proxy.instance import ConnectionPool, InstanceConnection
from waypost._proxy.upstreams import Upstream
from waypost.errors import WaypostError

log = SafeLogger("waypost.client")

_LOG_EVERY_S: Final = 10.0
"""The minimum time between two log lines for one type of error, so that calls cannot flood it."""
_KEEPALIVE: Final = {"TCP_KEEPIDLE": 15, "TCP_KEEPINTVL": 15, "TCP_KEEPCNT": 9}
"""The defaults of Go's dialer. A caller's own probes end at the proxy, and find no dead machine."""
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
        self.connections = set[Connection]()
        self.is_stopping = False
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
            traffic.source = "proxy"
        return route

    async def watch(self) -> None:
        """Load the service and keep it loaded, so that a first call needs no registry."""
        with suppress(ProxyError):  # Each call reports the error.
            for mark in None, mark_of("", self.lane):
                (route := await self.route(mark)).service.holders.add(self)
                if route.error is not None:
                    self.warn(ProxyError("destination_unavailable", str(route.error)))

    def close_unused(self) -> None:
        """Close the idle connections to instances that have left, and those that are old."""
        for pool in self.pools.take_unused():
            pool.close()
        before_s = monotonic() - UNUSED_S
        for each in list(self.connections):
            if isinstance(each, InstanceConnection) and each.received_s < before_s:
                each.close_if_idle()

    def warn(self, error: ProxyError) -> None:
        """Log an error, because a TCP caller gets no message, and many HTTP callers hide it."""
        if self._log_limit.admit(error.kind, monotonic()):
            log.warning("Cannot forward to %s. %s", self.upstream.host, error.text)


class ProxyCall(AsyncCall[_R]):
    """A call whose attempts raise ``ProxyError``."""

    port: LocalPort

    async def connect(self, to: Destination, make: Callable[[], _C]) -> _C:
        """Open a connection for the current attempt."""
        context, name = (self.port.tls_context(), to.name) if to.uses_tls else (None, None)
        try:
            async with asyncio.timeout(shorter(None, min(self.connect_s, self.limit_s))):
                _, connection = await self.port.loop.create_connection(
                    make, to.host, to.port, ssl=context, server_hostname=name
                )
        except OSError as error:
            raise connect_error(error, to) from error
        connection.set_option(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _KEEPALIVE.items():
            if hasattr(socket, option):
                connection.set_option(socket.IPPROTO_TCP, getattr(socket, option), value)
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
