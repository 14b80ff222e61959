"""The connections from aiohttp to instances.

A middleware can see neither a request's timeouts nor its connection. This module therefore wraps
``connect`` of the session's connector. The wrapper does not affect requests to other hosts.
"""

from math import inf
from time import monotonic
from typing import Any, Final

from aiohttp import ClientRequest, ClientResponse, ClientTimeout
from aiohttp.connector import Connection

from waypost._balance import ServicePool, TrackedEndpoint
from waypost.integrations._outbound.async_call import AsyncCall
from waypost.integrations._outbound.balanced_call import shorter
from waypost.integrations._outbound.instance_pools import InstancePools
from waypost.integrations._outbound.reuse import Reuse, reuse_of

attempts: Final[dict[ClientRequest, "Attempt"]] = {}
"""The attempts that wait for a response. The sender of a request removes its entry."""
_CHUNKED_TYPE: Final = "waypost_chunked_type"
"""The attribute of a protocol that holds the content type of its previous response, if chunked."""
_RESPONDED_S: Final = "waypost_responded_s"
"""The attribute of a protocol that holds the time at which its previous response began."""
_OWNER: Final = "waypost_owner"
"""The attribute of a protocol that holds the pools and the endpoint of its latest request."""
_Owner = tuple["_InstancePool", ServicePool, TrackedEndpoint]


class Attempt:
    """One request of a call to one instance."""

    protocol: Any = None
    follows_chunks = False

    def __init__(
        self, request: ClientRequest, call: AsyncCall[Any], endpoint: TrackedEndpoint
    ) -> None:
        """Add the attempt to ``attempts``, so that it applies when the request connects."""
        self.call, self.endpoint, self.connect_s = call, endpoint, call.connect_s
        connector: Any = request.session.connector
        if connector is not None and not hasattr(connector, "waypost_connect"):
            wrapper = _Connector(connector)
            connector.connect = connector.waypost_connect = wrapper.connect
            connector.close = wrapper.close
        attempts[request] = self

    @property
    def _reuse(self) -> Reuse:
        return reuse_of(self.endpoint.instance.host, self.endpoint.instance.port)

    def note_lost(self) -> None:
        """Record that the connection broke before a response arrived."""
        if self.follows_chunks:
            self._reuse.note_closed()

    def note_response(self, response: ClientResponse) -> None:
        """Record the facts about a response that decide whether its connection is reused."""
        if self.protocol is not None:
            setattr(self.protocol, _RESPONDED_S, monotonic())
            if "Transfer-Encoding" in response.headers:
                setattr(self.protocol, _CHUNKED_TYPE, response.headers.get("Content-Type", ""))

    async def may_reuse(self, connection: Connection, content_type: str) -> bool:
        """Check a connection that has carried a chunked response, and close it if it is unsafe."""
        reuse, protocol = self._reuse, self.protocol
        setattr(protocol, _CHUNKED_TYPE, None)
        try:
            self.follows_chunks = await reuse.allows_async(
                content_type, lambda: not protocol.is_connected()
            )
        finally:
            if not self.follows_chunks:
                connection.close()
        return self.follows_chunks


class _InstancePool:
    """The connections in aiohttp's pool whose latest request went to one instance."""

    def __init__(self) -> None:
        self.connections: dict[Any, Connection] = {}
        """The latest use of each protocol. A ``Connection`` loses its protocol on release."""

    def is_busy(self) -> bool:
        return any(each.protocol is not None for each in self.connections.values())

    def forget_closed(self) -> None:
        self.connections = {key: use for key, use in self.connections.items() if key.is_connected()}

    def close(self) -> None:
        while self.connections:
            # With TLS, ``close`` would keep the socket open until the instance responds.
            self.connections.popitem()[0].abort()


class _Connector:
    """Provides the replacements for a connector's ``connect`` and ``close`` methods."""

    def __init__(self, connector: Any) -> None:
        self._connect, self._close = connector.connect, connector.close
        # Calls in flight include those that wait for the connector's limit, without a connection.
        self._pools = InstancePools(lambda *_: _InstancePool(), _InstancePool.is_busy)
        self._cached: tuple[object, float, object] = None, inf, None
        """The latest timeout and connect limit, and the timeout that combines them."""

    def close(self, **options: Any) -> Any:
        self._pools.take_all()  # They must no longer count toward the process's limit.
        return self._close(**options)

    async def connect(self, req: ClientRequest, traces: Any, timeout: ClientTimeout) -> Any:
        if (attempt := attempts.get(req)) is None:
            connection = await self._connect(req, traces=traces, timeout=timeout)
            if owner := getattr(connection.protocol, _OWNER, None):  # The URL has its address.
                owner[0].connections.pop(connection.protocol, None)
            return connection
        attempt.call.note_total(timeout.total or inf)
        original, connect_s, limited = self._cached
        if original is not timeout or connect_s != attempt.connect_s:
            limited = _limited(timeout, attempt.connect_s)
            self._cached = timeout, attempt.connect_s, limited
        while True:
            connection = await self._connect(req, traces=traces, timeout=limited)
            attempt.protocol = protocol = connection.protocol
            if not self._claim(connection, attempt):
                connection.close()
                continue
            content_type = getattr(protocol, _CHUNKED_TYPE, None)
            if content_type is None or await attempt.may_reuse(connection, content_type):
                return connection

    def _claim(self, connection: Connection, attempt: Attempt) -> bool:
        """Add a connection to its instance's pool. Return False if the attempt must not use it."""
        protocol: Any = attempt.protocol
        service = attempt.call.route.service
        pool = self._pools.of(service, attempt.endpoint, "", None, needs_tls=False)
        owner: _Owner | None = getattr(protocol, _OWNER, None)
        if owner is None or owner[0] is not pool:
            if owner is not None:
                previous, instances, endpoint = owner
                previous.connections.pop(protocol, None)
                # aiohttp pools connections by address. If the previous instance stopped while this
                # process was frozen, its connection may still look open. The previous pool may
                # also have been closed while aiohttp was running a trace callback.
                if instances.find(endpoint.id) is not endpoint or not protocol.is_connected():
                    return False
            setattr(protocol, _OWNER, (pool, service.pool, attempt.endpoint))
            pool.forget_closed()
        pool.connections[protocol] = connection
        for unused in self._pools.take_unused():
            unused.close()
        return monotonic() - getattr(protocol, _RESPONDED_S, inf) <= attempt.call.idle_max_s


def _limited(timeout: ClientTimeout, connect_s: float) -> ClientTimeout:
    # ``sock_connect`` excludes the name lookup and the wait for a free slot in the pool.
    return ClientTimeout(
        total=timeout.total,
        connect=timeout.connect,
        sock_read=timeout.sock_read,
        sock_connect=shorter(timeout.sock_connect or None, connect_s),
        ceil_threshold=timeout.ceil_threshold,
    )
