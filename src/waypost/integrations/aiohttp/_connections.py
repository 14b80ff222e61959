"""The connections from aiohttp to instances.

A middleware can see neither a request's timeouts nor its connection. This module therefore wraps
``connect`` of the session's connector. The wrapper does not affect requests to other hosts.

A request has the instance's address only while it connects, so tracers and middlewares see its URL.

aiohttp keeps the connections to all hosts in one pool. It has two objects for a connection: a
*protocol*, which lasts as long as the socket, and a ``Connection``, which lends the protocol to one
request. This module stores a ``LatestUse`` on each protocol and lists the protocol in an
``InstancePool``. It can then close the connections of one instance, and apply the rules in
``_calls.reuse``.
"""

import asyncio
import selectors
from functools import partial
from math import inf
from typing import Any

import msgspec
from aiohttp import ClientTimeout
from aiohttp.connector import Connection
from yarl import URL

from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.pool import ServicePool
from waypost._calls.call import shorter
from waypost._calls.instance_pools import InstancePools
from waypost._calls.loops import AsyncCall
from waypost._calls.reuse import is_too_old, reuse_of
from waypost._protocol.access.addresses import Address
from waypost._protocol.calls.call_target import target_of
from waypost._protocol.calls.destinations import Destination
from waypost.model import Instance


class InstancePool:
    """The connections in aiohttp's pool whose latest request went to one instance.

    Attributes:
        origin: The URL with the instance's address, to which aiohttp connects.
        target: The value of the ``TARGET_HEADER`` for the instance.
        reuse: What is known about the server's handling of idle connections.
    """

    def __init__(self, instance: Instance, destination: Destination) -> None:
        self.destination = destination
        scheme = "https" if destination.uses_tls else "http"
        self.origin = URL(f"{scheme}://{Address(destination.host, destination.port)}", encoded=True)
        self.target = target_of(instance.service, instance.host, instance.port)
        self.reuse = reuse_of(destination.host, destination.port)
        self.is_closed = False
        self.connections: dict[Any, Connection] = {}
        """The latest ``Connection`` of each protocol."""

    def is_busy(self) -> bool:
        # aiohttp sets ``Connection.protocol`` to None when a request releases its connection.
        return any(connection.protocol is not None for connection in self.connections.values())

    def forget_closed(self) -> None:
        self.connections = {
            protocol: connection
            for protocol, connection in self.connections.items()
            if protocol.is_connected()
        }

    def close(self) -> None:
        self.is_closed = True
        while self.connections:
            # With TLS, ``close`` would keep the socket open until the instance responds.
            protocol, _ = self.connections.popitem()
            protocol.abort()


class LatestUse(msgspec.Struct):
    """The latest request on a connection, which is the protocol's attribute ``waypost_use``."""

    pool: InstancePool
    instances: ServicePool
    """The service's instances, in which ``endpoint`` is found for as long as it is tracked."""
    endpoint: TrackedEndpoint
    responded_s: float = inf
    """The time of the latest response, or infinity if there has been none."""
    chunked_type: str | None = None
    """The content type of the latest response, if that response was chunked."""


class Attempt(msgspec.Struct):
    """One request to one instance, which is the request's attribute ``waypost_attempt``."""

    call: AsyncCall[Any]
    endpoint: TrackedEndpoint
    url: URL
    pool: InstancePool
    timer: asyncio.Timeout | None = None
    """The time limit for the start of the response, if the attempt has one."""
    has_dialed: bool = False
    """Whether the attempt has requested a connection to its instance."""
    use: LatestUse | None = None
    """The state of the connection, once the attempt has one."""


class Connector:
    """Replaces the ``connect`` and ``close`` methods of an aiohttp connector."""

    def __init__(self, connector: Any) -> None:
        if connector is None:
            raise RuntimeError("Session is closed")  # This is aiohttp's own error.

        self._connect = connector.connect
        self._close = connector.close
        connector.connect = self.connect
        connector.close = self.close
        # By default, a pool is busy while its instance has a call in flight. Such a call may only
        # be waiting for the connector's limit, so look at the pool's connections instead.
        self.pools = InstancePools(InstancePool, InstancePool.is_busy)
        self._timeout_cache: tuple[object, float, object] = None, inf, None
        """The two arguments and the result of the latest call of ``_with_connect_limit``."""

    def close(self, **options: Any) -> Any:
        self.pools.take_all()  # They must no longer count toward the process's limit.
        return self._close(**options)

    async def connect(self, req: Any, traces: Any, timeout: ClientTimeout) -> Any:
        """Return a connection to the instance of the request's attempt, or else to its own host.

        aiohttp may offer an idle connection that is not safe to reuse. This method closes such a
        connection and asks for another one.
        """
        attempt: Attempt | None = getattr(req, "waypost_attempt", None)
        url = req.url
        tls_name = req.server_hostname
        # Connect as usual if the request is not for a service, or if a later middleware has sent it
        # to another host.
        if attempt is None or (url is not attempt.url and url.raw_host != attempt.url.raw_host):
            connection = await self._connect(req, traces=traces, timeout=timeout)
            # If the connection last served an instance, closing that pool must no longer abort it.
            latest = getattr(connection.protocol, "waypost_use", None)
            if latest:
                latest.pool.connections.pop(connection.protocol, None)
            return connection

        call = attempt.call
        destination = attempt.pool.destination
        attempt.has_dialed = True

        # The middleware cannot see the request's timeouts, so the call learns them here.
        call.read_timeout_s = timeout.sock_read
        if timeout.total:
            call.ends_s = min(call.ends_s, call.began_s + timeout.total)

        # Limit the time to connect. Most requests have the same timeouts, so reuse the last result.
        cached_timeout, cached_connect_s, limited = self._timeout_cache
        connect_s = min(call.connect_s, call.settings.attempt_timeout_s)
        if cached_timeout is not timeout or cached_connect_s != connect_s:
            limited = _with_connect_limit(timeout, connect_s)
            self._timeout_cache = timeout, connect_s, limited

        # The request has the instance's address and TLS settings until it has a connection.
        req.url = attempt.pool.origin
        req.server_hostname = (tls_name or destination.name) if destination.uses_tls else None
        own_tls = req._ssl  # noqa: SLF001
        req._ssl = destination.mutual_tls or own_tls  # noqa: SLF001
        try:
            while True:
                connection = await self._connect(req, traces=traces, timeout=limited)
                protocol = connection.protocol

                # ``use`` is None for a connection that has not served an instance yet.
                use: LatestUse | None = getattr(protocol, "waypost_use", None)
                if use is None or use.pool is not attempt.pool or use.pool.is_closed:
                    use = self._claim(protocol, use, attempt)
                if use is None:  # ``_claim`` has rejected the connection.
                    connection.close()
                    continue

                # A call that cannot be retried avoids a connection that the server may be closing.
                if call.checks_age and is_too_old(
                    attempt.endpoint, use.responded_s, partial(_is_open, protocol)
                ):
                    connection.close()
                    continue

                use.pool.connections[protocol] = connection
                # Close the pools of the instances that are no longer needed.
                for unused in self.pools.take_unused():
                    unused.close()

                was_chunked = use.chunked_type is not None
                if was_chunked and not await _is_reusable_after_chunks(connection, use):
                    continue  # The check has closed the connection.

                attempt.use = use
                timer = attempt.timer
                if timer is not None and not timer.expired():
                    # The attempt's time limit counts from the moment that it has a connection.
                    call.limit_to_time_left()
                    timer.reschedule(asyncio.get_running_loop().time() + call.limit_s)
                return connection
        finally:
            req.url = url
            req.server_hostname = tls_name
            req._ssl = own_tls  # noqa: SLF001

    def _claim(self, protocol: Any, latest: LatestUse | None, attempt: Attempt) -> LatestUse | None:
        """Move a connection to the attempt's pool. Return None if the attempt must not use it.

        ``latest`` is the connection's previous use, if it has served an instance before.
        """
        call = attempt.call
        endpoint = attempt.endpoint
        url = attempt.url
        service = call.route.service
        # Look the pool up again, because it may have been closed while the attempt was waiting.
        pool = self.pools.of(
            service,
            endpoint,
            url.raw_host or "",
            url.explicit_port,
            call.needs_tls,
            call.settings.server_name,
        )
        use = LatestUse(pool, service.pool, endpoint)

        if latest is not None:
            latest.pool.connections.pop(protocol, None)
            # aiohttp pools connections by address, so this one may lead to an instance that has
            # left. If this process was frozen at that time, the connection still looks open.
            has_left = latest.instances.find(latest.endpoint.id) is not latest.endpoint
            if has_left:
                return None
            # The previous pool may have been closed while aiohttp was running a trace callback.
            if not protocol.is_connected():
                return None

            use.responded_s = latest.responded_s
            use.chunked_type = latest.chunked_type

        protocol.waypost_use = use
        pool.forget_closed()
        return use


def _is_open(protocol: Any) -> bool:
    """Check the socket, because an event loop that was blocked has not seen the server close it."""
    if not protocol.is_connected():
        return False
    sock = protocol.transport.get_extra_info("socket")
    if not sock:
        return False

    with selectors.DefaultSelector() as selector:
        selector.register(sock, selectors.EVENT_READ)
        return not selector.select(timeout=0)  # A socket that the server has closed is readable.


async def _is_reusable_after_chunks(connection: Any, use: LatestUse) -> bool:
    """Return True if a connection may be reused after a chunked response, or else close it.

    Some servers close the connection just after each streamed response, without announcing it.
    """
    protocol = connection.protocol
    is_safe = False
    try:
        is_safe = await use.pool.reuse.allows_async(
            use.chunked_type or "", lambda: not protocol.is_connected()
        )
    finally:
        if not is_safe:
            connection.close()
    return is_safe


def _with_connect_limit(timeout: ClientTimeout, connect_s: float) -> ClientTimeout:
    """Return a copy of ``timeout`` that allows at most ``connect_s`` to open a socket."""
    # ``sock_connect`` excludes the name lookup and the wait for a free slot in the pool.
    return ClientTimeout(
        total=timeout.total,
        connect=timeout.connect,
        sock_read=timeout.sock_read,
        sock_connect=shorter(timeout.sock_connect or None, connect_s),
        ceil_threshold=timeout.ceil_threshold,
    )
