"""The state that the connections to one local port share, and the base of their calls.

An upstream is a service that the proxy offers on a local port. A spare is an unused connection to
an instance's inbound proxy. A connection or a call is wrong if its instance should no longer have
it, as ``resets`` decides.
"""

import asyncio
import ssl
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from time import monotonic, monotonic_ns
from typing import Final, TypeVar
from weakref import WeakSet

from waypost._balance.outcome import Outcome
from waypost._calls.balancer import CallRouter
from waypost._calls.call import BalancedCall, shorter
from waypost._calls.failover import Step
from waypost._calls.instance_pools import InstancePools
from waypost._calls.route import Route
from waypost._client.consumer.service import LiveService, StartedCall
from waypost._net.connection import Connections
from waypost._net.host_port import join_host_port
from waypost._net.keepalive import SILENCE_S, UNACKNOWLEDGED_S, is_unacknowledged
from waypost._os.log_limit import LogLimit
from waypost._os.safe_logging import SafeLogger
from waypost._protocol.calls.destinations import Destination, GrpcPort
from waypost._protocol.schemes import TLS_SCHEMES
from waypost._proxy.errors import ProxyError, connect_error
from waypost._proxy.forward import Attempt
from waypost._proxy.loop_errors import LOG_EVERY_S
from waypost._proxy.outbound.dialer import Dialer
from waypost._proxy.outbound.pools import Http1Pool, Http2Pool, Pool
from waypost._proxy.outbound.resets import (
    LONG_LIVED_S,
    Arrivals,
    has_replacement,
    is_doubted,
    why_wrong,
)
from waypost._proxy.outbound.upstreams import Upstream
from waypost._proxy.tunnel import CallTunnel
from waypost.errors import WaypostError
from waypost.model import Instance

log = SafeLogger("waypost.client")

_PEER_IS_GONE: Final = (
    "Resetting a connection for %s, because %s has been silent for %d s. If the network has long "
    "interruptions, set keep_connections for the service."
)
_DEAD: Final = f"its machine has acknowledged nothing for {UNACKNOWLEDGED_S} s"
_C = TypeVar("_C")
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
        self.upstream = upstream
        self.router = router
        # The usual default would prefer an instance that refuses logins and so looks idle.
        self.tcp_router = router.with_default_policy("round_robin")
        self.allowed_hosts = allowed_hosts

        self.needs_tls = upstream.is_http and upstream.scheme in TLS_SCHEMES
        self.grpc_port = GrpcPort(upstream.port)
        self.loop = asyncio.get_running_loop()
        self.connections = Connections()
        self.dialer = Dialer(self.connections, tls_context)

        self.http1_pools = InstancePools[Pool](partial(Http1Pool, self.dialer))
        self.http2_pools = InstancePools[Pool](partial(Http2Pool, self.dialer))
        self.large_head_pools = InstancePools[Pool](partial(Http2Pool, self.dialer))
        """The HTTP/2 connections for requests whose headers an instance may not accept."""

        self.has_had_request = False
        """Whether a caller has spoken HTTP on this port."""
        self._logged = set[str]()
        self._arrivals: dict[LiveService, Arrivals] = {}
        """For each service with connections, the record of when it last got a new instance."""
        self._sees_calls = upstream.is_http
        """Whether the proxy sees single requests, instead of only TCP connections."""
        self.has_tcp_responses = False
        """Whether an instance has ever sent data. Some protocols, such as syslog, never do."""
        self.open_calls = WeakSet[CallTunnel | Attempt]()
        """The tunnels and the responses that may still be open."""
        self._log_limit = LogLimit(1, LOG_EVERY_S)

    def known_route(self) -> Route | None:
        """Return the result of ``route`` in the usual case, without the cost of coroutines."""
        route = self.router.routes.get(self.upstream.host)
        return None if route is None or route.service.must_catch_up() else route

    async def route(self, router: CallRouter) -> Route:
        """Return the route for a call from one of the two routers, or raise ``ProxyError``."""
        try:
            route = await router.find_async(self.upstream.host)
        except WaypostError as error:
            raise ProxyError("destination_unavailable", str(error)) from None
        assert route is not None, "A host under .waypost is always a service."
        self._name_source(route)
        return route

    def note_http2(self) -> None:
        """Record that a caller speaks HTTP/2, whose calls the reports count instead of tunnels."""
        self.has_had_request = True
        self._sees_calls = True
        if (route := self.router.routes.get(self.upstream.host)) is not None:
            self._name_source(route)

    def _name_source(self, route: Route) -> None:
        """Tell the traffic reports whether the service's counts are of requests or connections."""
        if (traffic := route.service.traffic.reporter) is not None:
            name = route.service.live_view.service
            if self._sees_calls:
                traffic.proxied[name] = "proxy"
            else:
                traffic.proxied.setdefault(name, "tcp")

    async def watch(self) -> None:
        """Load the service and keep it loaded, so that a first call needs no registry."""
        routers: list[CallRouter] = []
        if not self.upstream.is_http:
            routers.append(self.tcp_router)
        if self.upstream.scheme != "tcp":
            routers.append(self.router)

        try:
            for router in routers:
                route = await self.route(router)
                route.service.holders.add(self)
                if route.error is not None:
                    raise ProxyError("destination_unavailable", str(route.error))
        except ProxyError as error:
            self.warn(error)

    def sweep(self) -> None:
        """Close the connections that are unused, dead or wrong. Call this method every second."""
        for pools in self.http1_pools, self.http2_pools, self.large_head_pools:
            for pool in pools.take_unused():
                pool.close()

        host = self.upstream.host
        route = self.router.routes.get(host) or self.tcp_router.routes.get(host)
        if route is not None:
            self.connections.is_patient = bool(route.service.live_view.calls.keep_connections)
            if self.dialer.spares:
                self._close_outdated_spares(route.service)

        for connection in list(self.connections):
            connection.close_if_unused()
            if connection.is_peer_gone():
                if self._log_limit.admit("gone", monotonic()):
                    peer, *_ = connection.transport.get_extra_info("peername") or ("its peer",)
                    log.warning(_PEER_IS_GONE, host, peer, SILENCE_S)
                connection.time_out()

        # A service with the setting keep_connections is patient, and its connections stay open.
        if not self.connections.is_patient:
            self._reset_wrong_calls()
            self._reset_dead_connections()

    def _close_outdated_spares(self, service: LiveService) -> None:
        """Close the spares to the instances that are draining or gone."""
        records = service.live_view.view.records.values()
        staying = [record.instance for record in records if record.health != "draining"]
        self.dialer.close_spares(but={(instance.host, instance.port) for instance in staying})

    def _reset_dead_connections(self) -> None:
        """Time out the connections to a silent machine, if the registry also suggests a failure."""
        labeled = [connection for connection in self.connections if connection.label is not None]
        labels = [connection.label for connection in labeled]
        now_s = monotonic()
        self._note_arrivals({service for service, _ in labels}, now_s)

        for connection in labeled:
            service, instance = connection.label
            view = service.live_view
            if not view.watch_id:  # The registry is down, or there is none.
                continue

            record = view.view.records.get((instance.service, instance.id))
            # The registry suggests a failure if it doubts the instance, or if a new instance, which
            # may be its replacement, has just arrived.
            has_newcomer = now_s - self._arrivals[service].latest_s < SILENCE_S
            is_suspected = has_newcomer or is_doubted(instance, record)
            is_dead = is_suspected and is_unacknowledged(connection.transport)
            if is_dead and self._may_reset(service, instance, _DEAD):
                connection.time_out()

    def _note_arrivals(self, services: set[LiveService], now_s: float) -> None:
        """Follow the healthy instances of these services, and forget all other services."""
        self._arrivals = {
            service: self._arrivals.get(service) or Arrivals() for service in services
        }
        for service, arrivals in self._arrivals.items():
            arrivals.update((endpoint.record for endpoint in service.pool.serving), now_s)

    def _reset_wrong_calls(self) -> None:
        """Reset the tunnels and the long responses whose instance should no longer have them."""
        # Many calls share an instance, so its reason is determined only once. "" means no reset.
        reasons = dict[tuple[LiveService, str, str, int], str]()
        before_ns = monotonic_ns() - LONG_LIVED_S * 1e9
        for call in list(self.open_calls):
            started = None if call.open_body is None else call.open_body.started
            if started is None:
                continue
            is_young_response = isinstance(call, Attempt) and started.began_ns > before_ns
            if is_young_response:
                continue

            service = started.service
            instance = started.instance
            key = service, instance.id, instance.host, instance.port
            if key not in reasons:
                reasons[key] = self._why_reset(service, instance)
            if reasons[key]:
                call.reset(reasons[key])

    def _why_reset(self, service: LiveService, instance: Instance) -> str:
        """Return and log the reason to reset the connections to an instance, or return ""."""
        view = service.live_view
        if view.is_static:  # Its instances have no tags, and nothing is known about them.
            return ""
        record = view.view.records.get((instance.service, instance.id))
        why = why_wrong(instance, record, service.query, view.rule)
        return why if why and self._may_reset(service, instance, why) else ""

    def _may_reset(self, service: LiveService, instance: Instance, why: str) -> bool:
        """Return True, and log the reason, if a new connection would reach a healthy instance."""
        now_ns = monotonic_ns()
        usable = (
            endpoint.record
            for endpoint in service.pool.serving
            if endpoint.ejection.returns_ns <= now_ns
        )
        if not has_replacement(instance, usable, service.live_view.rule):
            return False

        if self._log_limit.admit(f"reset {why}", monotonic()):
            address = join_host_port(instance.host, instance.port)
            log.warning(
                "Resetting connections to %s/%s at %s, because %s.",
                instance.service, instance.id, address, why,
            )  # fmt: skip
        return True

    def log_once(self, warning: str) -> None:
        """Log a warning about the upstream, whose host replaces ``%s``."""
        if warning not in self._logged:
            self._logged.add(warning)
            log.warning(warning, self.upstream.host)

    def warn(self, error: ProxyError) -> None:
        """Log an error, because a TCP caller gets no message, and many HTTP callers hide it."""
        if self._log_limit.admit(error.kind, monotonic()):
            log.warning("Cannot forward to %s. %s", self.upstream.host, error.text)


class ProxyCall(BalancedCall[_R]):
    """A call whose attempts raise ``ProxyError``."""

    port: LocalPort

    async def connect(self, to: Destination, dial: Callable[[float], Awaitable[_C]]) -> _C:
        """Open the connection of the current attempt, or raise ``ProxyError``.

        ``dial`` receives the timeout.
        """
        limit_s = min(self.connect_s, self.limit_s)
        try:
            async with asyncio.timeout(shorter(None, limit_s)):
                return await dial(limit_s)
        except OSError as error:
            raise connect_error(error, to) from error

    def after_error(self, started: StartedCall, error: BaseException) -> Step:
        if isinstance(error, ProxyError):  # Its traceback refers to the future that holds it.
            error.__traceback__ = None
            if error.kind == "http_request_denied":
                self.port.warn(error)
        return super().after_error(started, error)

    def classify(self, error: Exception) -> Outcome:
        return error.outcome if isinstance(error, ProxyError) else "client_error"

    def is_response(self, error: Exception, /) -> bool:
        return isinstance(error, ProxyError) and error.kind == "http_request_denied"

    def name_of(self, error: BaseException) -> str:
        if isinstance(error, ProxyError) and self.is_response(error):
            return error.grpc_code if self.is_grpc else str(error.status)
        return super().name_of(error)

    def is_timeout(self, error: Exception) -> bool:
        return isinstance(error, ProxyError) and error.kind == "http_response_timeout"

    def no_instance(self, why: str) -> Exception:
        return ProxyError("destination_unavailable", why)
