"""Connects aiohttp's requests to instances.

A middleware can see neither a request's timeouts nor its connection. This module therefore wraps
``connect`` of the session's connector. The wrapper does not affect requests to other hosts.
A request has the instance's address only while it connects, so tracers and middlewares see its URL.

aiohttp keeps the connections to all hosts in one pool. It has two objects for a connection: a
protocol, which lasts as long as the socket, and a ``Connection``, which lends the protocol to one
request. A ``ConnectionGroup`` lists the protocols of one instance, so that they can be closed
together. Each protocol has a ``ConnectionState``, with the facts for ``_client.calls.reuse``.
"""

import asyncio
import selectors
from functools import partial
from math import inf
from typing import Any, Self

import msgspec
from aiohttp import ClientTimeout
from aiohttp.connector import Connection
from yarl import URL

from waypost._base.protocol.access.addresses import Address
from waypost._base.protocol.calls.call_target import target_of
from waypost._base.protocol.calls.destinations import Destination
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.pool import ServicePool
from waypost._client.calls.call import AsyncCall, shorter
from waypost._client.calls.instance_pools import InstancePools
from waypost._client.calls.reuse import is_too_old, reuse_of
from waypost.integrations.aiohttp._internals import use_spares
from waypost.model import Instance


class ConnectionGroup:
    """The connections in aiohttp's pool whose latest request went to one instance."""

    def __init__(self, instance: Instance, destination: Destination) -> None:
        self.destination = destination
        scheme = "https" if destination.uses_tls else "http"

        # The URL with the instance's address, to which aiohttp connects.
        self.origin = URL(f"{scheme}://{Address(destination.host, destination.port)}", encoded=True)

        # The value of the `TARGET_HEADER` for the instance.
        self.target = target_of(instance.service, instance.host, instance.port)

        # What is known about the server's handling of idle connections.
        self.reuse = reuse_of(destination.host, destination.port)

        self.is_closed = False
        self.connections: dict[Any, Connection] = {}  # The latest `Connection` of each protocol.

    def is_busy(self) -> bool:
        # aiohttp sets ``Connection.protocol`` to None when a request releases its connection.
        return any(connection.protocol is not None for connection in self.connections.values())

    def remove(self, protocol: Any) -> None:
        """Take a connection out of the group, so that closing the group does not abort it."""
        self.connections.pop(protocol, None)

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


class ConnectionState(msgspec.Struct):
    """The instance and the latest response of a connection. It is ``protocol.waypost_state``."""

    group: ConnectionGroup
    instances: ServicePool  # The current instances of the service.
    endpoint: TrackedEndpoint
    responded_s: float = inf  # The time of the latest response, or infinity if there has been none.
    was_chunked: bool = False
    chunked_content_type: str = ""  # The content type of the latest chunked response.

    def has_instance_left(self) -> bool:
        return self.instances.find(self.endpoint.id) is not self.endpoint


def _socket_of(protocol: Any) -> Any:
    return protocol.transport.get_extra_info("socket") if protocol.is_connected() else None


def is_open(protocol: Any) -> bool:
    """Check the socket, because an event loop that was blocked has not seen the server close it."""
    sock = _socket_of(protocol)
    if not sock:
        return False

    with selectors.DefaultSelector() as selector:
        selector.register(sock, selectors.EVENT_READ)
        return not selector.select(timeout=0)  # A socket that the server has closed is readable.


async def _keep_or_close_after_chunks(connection: Any, state: ConnectionState) -> bool:
    """Return True if a connection may be reused after a chunked response, or else close it.

    Some servers close the connection just after each streamed response, without announcing it.
    """
    protocol = connection.protocol
    is_safe = False
    try:
        is_safe = await state.group.reuse.allows_async(
            state.chunked_content_type, is_closed=lambda: not protocol.is_connected()
        )
    finally:
        if not is_safe:
            connection.close()
    return is_safe


class Attempt(msgspec.Struct):
    """One request to one instance, which is the request's attribute ``waypost_attempt``."""

    call: AsyncCall[Any]
    endpoint: TrackedEndpoint
    url: URL

    # The instance's group at the start of the attempt. It may be closed and replaced later.
    group: ConnectionGroup

    # The time limit for the start of the response, if the attempt has one.
    timer: asyncio.Timeout | None = None

    has_requested_connection: bool = False

    # The timeouts without the call's `connect_s`, if the instance uses TLS. See `_spares`.
    tls_timeout: ClientTimeout | None = None

    # The state of the connection, once the attempt has one.
    connection_state: ConnectionState | None = None

    def restart_timer(self) -> None:
        """Make the attempt's time limit count from now."""
        if self.timer is not None and not self.timer.expired():
            self.call.limit_to_time_left()
            self.timer.reschedule(asyncio.get_running_loop().time() + self.call.limit_s)


class Connector:
    """Provides the ``connect`` and ``close`` methods of an aiohttp connector."""

    def __init__(self, connector: Any) -> None:
        self._connect = connector.connect
        self._close = connector.close
        # ``InstancePools`` keeps an object for each instance, and reports the unused ones. Its own
        # test for a busy instance would also count calls that only wait in the connector's queue.
        self.groups = InstancePools(ConnectionGroup, is_busy=ConnectionGroup.is_busy)
        # The two arguments and the result of the latest call of `_with_connect_limit`.
        self._timeout_cache: tuple[object, float, object] = None, inf, None

    @classmethod
    def install(cls, connector: Any) -> Self:
        """Replace the methods of a session's connector with those of a new wrapper."""
        if connector is None:
            raise RuntimeError("Session is closed")  # This is aiohttp's own error.

        wrapper = cls(connector)
        connector.connect = wrapper.connect
        connector.close = wrapper.close
        use_spares(connector)
        return wrapper

    def close(self, **options: Any) -> Any:
        # Remove all groups, so that they no longer count toward the process's connection limit.
        self.groups.take_all()
        return self._close(**options)

    async def connect(self, req: Any, traces: Any, timeout: ClientTimeout) -> Any:
        """Return a connection to the instance of the request's attempt, or else to its own host.

        aiohttp may offer an idle connection that is not safe to reuse. This method closes such a
        connection and asks for another one.
        """
        attempt: Attempt | None = getattr(req, "waypost_attempt", None)
        url = req.url
        # Connect as usual if the request is not for a service, or if a later middleware has sent it
        # to another host.
        if attempt is None or (url is not attempt.url and url.raw_host != attempt.url.raw_host):
            connection = await self._connect(req, traces=traces, timeout=timeout)
            previous: ConnectionState | None = getattr(connection.protocol, "waypost_state", None)
            if previous is not None:  # The connection's latest request went to an instance.
                previous.group.remove(connection.protocol)
            return connection

        call = attempt.call
        destination = attempt.group.destination
        attempt.has_requested_connection = True

        # Step 1: Tell the call the request's timeouts, which the middleware cannot see.
        call.read_timeout_s = timeout.sock_read
        if timeout.total and call.began_s + timeout.total < call.ends_s:
            call.ends_s = call.began_s + timeout.total

        # Step 2: Limit the time to connect. Most requests have the same timeouts as the last one.
        cached_timeout, cached_connect_s, limited = self._timeout_cache
        connect_s = min(call.connect_s, call.settings.attempt_timeout_s)
        if cached_timeout is not timeout or cached_connect_s != connect_s:
            limited = _with_connect_limit(timeout, connect_s)
            self._timeout_cache = timeout, connect_s, limited
        if destination.uses_tls:
            attempt.tls_timeout = _with_connect_limit(timeout, call.settings.attempt_timeout_s)

        # Step 3: Give the request the instance's address and TLS settings while it connects.
        own_tls_name = req.server_hostname
        own_tls = req._ssl  # noqa: SLF001
        req.url = attempt.group.origin
        req.server_hostname = (own_tls_name or destination.name) if destination.uses_tls else None
        req._ssl = destination.mutual_tls or own_tls  # noqa: SLF001
        try:
            # Step 4: Ask aiohttp for connections until one is safe to use.
            while True:
                connection = await self._connect(req, traces=traces, timeout=limited)
                state = self._accept(attempt, connection)
                if state is None:
                    connection.close()
                elif not state.was_chunked or await _keep_or_close_after_chunks(connection, state):
                    break

            attempt.connection_state = state
            if attempt.timer is not None:
                attempt.restart_timer()
            return connection
        finally:
            req.url = url
            req.server_hostname = own_tls_name
            req._ssl = own_tls  # noqa: SLF001

    def _accept(self, attempt: Attempt, connection: Any) -> ConnectionState | None:
        """Add a connection to its group and return its state, or return None if it is unsafe."""
        protocol = connection.protocol
        previous: ConnectionState | None = getattr(protocol, "waypost_state", None)
        is_in_group = previous is not None and previous.group is attempt.group
        if is_in_group and not attempt.group.is_closed:
            state = previous
        else:
            state = self._claim(attempt, protocol, previous)
        if state is None:
            return None

        # A call that cannot be retried avoids a long-idle connection, which the server may be
        # closing.
        if attempt.call.checks_age and is_too_old(
            attempt.endpoint,
            state.responded_s,
            partial(is_open, protocol),
            partial(_socket_of, protocol),
        ):
            return None

        state.group.connections[protocol] = connection
        # Remove and close the groups of the instances that are no longer needed.
        for unused in self.groups.take_unused():
            unused.close()
        return state

    def _claim(
        self, attempt: Attempt, protocol: Any, previous: ConnectionState | None
    ) -> ConnectionState | None:
        """Move a connection to the attempt's instance, and return its new state.

        ``previous`` is None for a connection that has not served an instance yet. Return None if
        the attempt must not use the connection.
        """
        call = attempt.call
        endpoint = attempt.endpoint
        url = attempt.url
        service = call.route.service
        # Look the group up again, because it may have been closed while the attempt was waiting.
        group = self.groups.of(
            service,
            endpoint,
            url.raw_host or "",
            url.explicit_port,
            call.needs_tls,
            call.settings.server_name,
        )
        state = ConnectionState(group, instances=service.pool, endpoint=endpoint)

        if previous is not None:
            previous.group.remove(protocol)
            # aiohttp pools connections by address, so this one may lead to an earlier instance at
            # the same address. Its socket is no evidence: if this process was suspended while that
            # instance left, it has not noticed that the connection is dead.
            if previous.has_instance_left():
                return None
            # The previous group may have been closed while aiohttp was running a trace callback.
            if not protocol.is_connected():
                return None

            state.responded_s = previous.responded_s
            state.was_chunked = previous.was_chunked
            state.chunked_content_type = previous.chunked_content_type

        protocol.waypost_state = state
        group.forget_closed()
        return state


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
