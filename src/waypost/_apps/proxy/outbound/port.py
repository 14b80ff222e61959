"""The state that all connections to one local port share: its route, its pools and its log."""

import asyncio
import ssl
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from time import monotonic
from typing import Final
from weakref import WeakSet

from waypost._apps.proxy.errors import LOG_EVERY_S, ProxyError, VisitorErrors
from waypost._apps.proxy.forward import Attempt, CallTunnel
from waypost._apps.proxy.outbound.dialer import Dialer
from waypost._apps.proxy.outbound.hosts import Hosts
from waypost._apps.proxy.outbound.own_pages import OwnPages
from waypost._apps.proxy.outbound.pools import Http1Pool, Http2Pool, Pool
from waypost._apps.proxy.outbound.resets import Resetter
from waypost._apps.proxy.outbound.upstreams import Upstream
from waypost._base.net.connection import Connection, Connections
from waypost._base.net.keepalive import SILENCE_S
from waypost._base.os.log_limit import LogLimit
from waypost._base.os.safe_logging import log
from waypost._base.protocol.calls.destinations import GrpcPort
from waypost._base.protocol.schemes import TLS_SCHEMES
from waypost._client.calls.instance_pools import InstancePools
from waypost._client.calls.route import Route
from waypost._client.calls.router import CallRouter
from waypost._client.consumer.service import LiveService
from waypost.errors import WaypostError

# The number of cached `Hosts`. A port on all interfaces has any number of local addresses.
_LOCAL_ADDRESSES_MAX: Final = 16


class LocalPort:
    """An upstream while the proxy serves it."""

    def __init__(
        self,
        upstream: Upstream,
        router: CallRouter,
        allowed_hosts: Sequence[str],
        tls_context: Callable[[], ssl.SSLContext],
    ) -> None:
        self.upstream = upstream
        self.router = router
        # TCP connections use round robin by default. The usual policy would prefer an instance
        # that refuses logins, because its connections end at once and it looks idle.
        self.tcp_router = router.with_default_policy("round_robin")
        self.allowed_hosts = allowed_hosts

        # Returns the allowed names for a local address, so that its connections share them.
        self.hosts_at = lru_cache(_LOCAL_ADDRESSES_MAX)(
            partial(Hosts, upstream.host, allowed=allowed_hosts)
        )

        self.visitor_errors = VisitorErrors(upstream.host)
        self.own_pages = OwnPages()

        self.needs_tls = upstream.is_http and upstream.scheme in TLS_SCHEMES
        self.grpc_port = GrpcPort(upstream.port)
        self.loop = asyncio.get_running_loop()
        self.connections = Connections()
        self.dialer = Dialer(self.connections, tls_context)

        self.http1_pools = InstancePools[Pool](partial(Http1Pool, self.dialer))
        self.http2_pools = InstancePools[Pool](partial(Http2Pool, self.dialer))
        # The HTTP/2 connections for requests whose headers an instance may not accept.
        self.large_head_pools = InstancePools[Pool](partial(Http2Pool, self.dialer))

        self.has_had_request = False
        self._logged_warnings = set[str]()

        # Whether the proxy sees single requests, instead of only TCP connections.
        self._sees_requests = upstream.is_http

        # Whether an instance has ever sent data. Some protocols, such as syslog, never do.
        self.has_tcp_responses = False

        # The tunnels and the responses that may still be open.
        self.open_calls = WeakSet[CallTunnel | Attempt]()

        self._log_limit = LogLimit(1, LOG_EVERY_S)
        self._resetter = Resetter(self._log_limit)
        # A router caches only a route that has instances, but a call may wait for the first one.
        self._latest_route: Route | None = None

    def known_route(self) -> Route | None:
        """Return the route if it is ready for use, or None if the caller must await ``route``."""
        route = self.router.routes.get(self.upstream.host)
        return None if route is None or route.service.freshness.must_catch_up() else route

    async def route(self, router: CallRouter) -> Route:
        """Return the route from ``router`` or ``tcp_router``, or raise ``ProxyError``."""
        try:
            route = await router.find_async(self.upstream.host)
        except WaypostError as error:
            raise ProxyError("destination_unavailable", str(error)) from None
        assert route is not None, "A host under .waypost is always a service."
        self._latest_route = route
        self._set_counted_unit(route)
        return route

    def note_http2(self) -> None:
        """Record that a caller speaks HTTP/2. From now on, the traffic reports count requests."""
        self.has_had_request = True
        self._sees_requests = True
        if (route := self.router.routes.get(self.upstream.host)) is not None:
            self._set_counted_unit(route)

    def _set_counted_unit(self, route: Route) -> None:
        """Tell the traffic reports whether the service's counts are of requests or connections."""
        if (traffic := route.service.traffic.reporter) is not None:
            name = route.service.live_view.service
            if self._sees_requests:
                traffic.proxied[name] = "proxy"
            else:
                traffic.proxied.setdefault(name, "tcp")

    async def watch(self) -> None:
        """Load the service and keep it loaded, so that a first call needs no registry."""
        if self.upstream.is_http:
            routers = [self.router]
        elif self.upstream.detects_http2:  # Each caller may turn out to speak TCP or HTTP/2.
            routers = [self.tcp_router, self.router]
        else:
            routers = [self.tcp_router]

        try:
            for router in routers:
                route = await self.route(router)
                route.service.holders.add(self)  # The client never releases a held service.
                if route.error is not None:
                    raise ProxyError("destination_unavailable", str(route.error))
        except ProxyError as error:
            self.warn(error)

    def sweep(self) -> None:
        """Close the connections that are unused or must leave their instance. Call every second."""
        for pools in self.http1_pools, self.http2_pools, self.large_head_pools:
            for pool in pools.take_unused():
                pool.close()

        route = self.router.routes.get(self.upstream.host) or self._latest_route
        if route is not None:
            self.connections.keeps_connections = bool(
                route.service.live_view.calls.keep_connections
            )
            if self.dialer.spares:
                self._close_outdated_spares(route.service)

        for connection in list(self.connections):
            connection.close_if_unused()
            if connection.is_peer_gone():
                self._warn_of_silent_peer(connection)
                connection.time_out()

        if not self.connections.keeps_connections:
            # Their instance may have been replaced, for example, or its version rejected.
            self._resetter.reset_calls_that_must_leave(self.open_calls)
            self._resetter.reset_dead_connections(self.connections)

    def _warn_of_silent_peer(self, connection: Connection) -> None:
        if self._log_limit.admit("gone", monotonic()):
            peer, *_ = connection.transport.get_extra_info("peername") or ("its peer",)
            log.warning(
                "Resetting a connection for %s, because %s has been silent for %d s. If the "
                "network has long interruptions, set keep_connections for the service.",
                self.upstream.host, peer, SILENCE_S,
            )  # fmt: skip

    def _close_outdated_spares(self, service: LiveService) -> None:
        """Close the spares to the instances that are draining or gone."""
        records = service.live_view.view.records.values()
        staying = [record.instance for record in records if record.health != "draining"]
        self.dialer.close_spares(but={(instance.host, instance.port) for instance in staying})

    def log_once(self, warning: str) -> None:
        """Log a warning about the upstream, whose host replaces ``%s``."""
        if warning not in self._logged_warnings:
            self._logged_warnings.add(warning)
            log.warning(warning, self.upstream.host)

    def warn(self, error: ProxyError) -> None:
        """Log an error, because a TCP caller gets no message, and many HTTP callers hide it."""
        if self._log_limit.admit(error.kind, monotonic()):
            log.warning("Cannot forward to %s. %s", self.upstream.host, error.text)
