"""The connections from aiohttp to instances.

A middleware can see neither a request's timeouts nor its connection. This module therefore wraps
``connect`` of the session's connector. The wrapper does not affect requests to other hosts.
"""

from collections.abc import Callable
from math import inf
from typing import Any, Final

from aiohttp import ClientRequest, ClientResponse, ClientTimeout
from aiohttp.connector import Connection

from waypost._balance import ServicePool, TrackedEndpoint
from waypost.integrations._outbound.balanced_call import shorter
from waypost.integrations._outbound.reuse import Reuse, reuse_of

attempts: Final[dict[ClientRequest, "Attempt"]] = {}
"""The attempts that wait for a response. The sender of a request removes its entry."""
_CHUNKED_TYPE: Final = "waypost_chunked_type"
"""The attribute of a protocol that holds the content type of its previous response, if chunked."""
_OWNER: Final = "waypost_owner"
"""The attribute of a protocol that holds the pool and the endpoint of its latest request."""


class Attempt:
    """One request to one instance, with a time limit for the connection.

    ``note_total`` receives the request's total timeout, in seconds.
    """

    protocol: Any = None
    follows_chunks = False

    def __init__(
        self,
        request: ClientRequest,
        pool: ServicePool,
        endpoint: TrackedEndpoint,
        connect_s: float,
        note_total: Callable[[float], None],
    ) -> None:
        """Add the attempt to ``attempts``, so that it applies when the request connects."""
        self.pool, self.endpoint = pool, endpoint
        self.connect_s, self.note_total = connect_s, note_total
        connector: Any = request.session.connector
        if connector is not None and not hasattr(connector, "waypost_connect"):
            connector.connect = connector.waypost_connect = _Connector(connector.connect).connect
        attempts[request] = self

    @property
    def _reuse(self) -> Reuse:
        return reuse_of(self.endpoint.instance.host, self.endpoint.instance.port)

    def note_lost(self) -> None:
        """Record that the connection broke before a response arrived."""
        if self.follows_chunks:
            self._reuse.note_closed()

    def note_chunks(self, response: ClientResponse) -> None:
        """Record that the connection carries a chunked response."""
        if self.protocol is not None:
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


class _Connector:
    """Provides the replacement for a connector's ``connect`` method."""

    def __init__(self, connect: Any) -> None:
        self._connect = connect
        self._cached: tuple[object, float, object] = None, inf, None
        """The latest timeout and connect limit, and the timeout that combines them."""

    async def connect(self, req: ClientRequest, traces: Any, timeout: ClientTimeout) -> Any:
        if (attempt := attempts.get(req)) is None:
            return await self._connect(req, traces=traces, timeout=timeout)
        attempt.note_total(timeout.total or inf)
        original, connect_s, limited = self._cached
        if original is not timeout or connect_s != attempt.connect_s:
            limited = _limited(timeout, attempt.connect_s)
            self._cached = timeout, attempt.connect_s, limited
        while True:
            connection = await self._connect(req, traces=traces, timeout=limited)
            attempt.protocol = protocol = connection.protocol
            pool, endpoint = getattr(protocol, _OWNER, (None, None))
            if endpoint is not attempt.endpoint:
                # aiohttp pools connections by address. If the previous instance stopped while this
                # process was frozen, its connection may still look open.
                if pool and endpoint and pool.find(endpoint.id) is not endpoint:
                    connection.close()
                    continue
                setattr(protocol, _OWNER, (attempt.pool, attempt.endpoint))
            content_type = getattr(protocol, _CHUNKED_TYPE, None)
            if content_type is None or await attempt.may_reuse(connection, content_type):
                return connection


def _limited(timeout: ClientTimeout, connect_s: float) -> ClientTimeout:
    # ``sock_connect`` excludes the name lookup and the wait for a free slot in the pool.
    return ClientTimeout(
        total=timeout.total,
        connect=timeout.connect,
        sock_read=timeout.sock_read,
        sock_connect=shorter(timeout.sock_connect or None, connect_s),
        ceil_threshold=timeout.ceil_threshold,
    )
