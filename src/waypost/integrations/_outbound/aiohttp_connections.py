"""The connections from aiohttp to instances.

A middleware can neither change a request's timeouts nor see its connection. This module therefore
wraps ``connect`` of the session's connector. The wrapper does not affect requests to other hosts.
"""

from typing import Any, Final
from weakref import WeakKeyDictionary

import aiohttp
from aiohttp import ClientHandlerType, ClientRequest, ClientResponse, ClientTimeout
from aiohttp.connector import Connection

from waypost.integrations._outbound.balanced_call import shorter
from waypost.integrations._outbound.reuse import reuse_of
from waypost.model import Instance

_attempts: Final[dict[ClientRequest, "Attempt"]] = {}
_chunked_types: Final[WeakKeyDictionary[Any, str]] = WeakKeyDictionary()
"""The content type of each connection's previous response, if that response was chunked."""


class Attempt:
    """One request to one instance, with a time limit for the connection."""

    _protocol: Any = None
    _follows_chunks = False

    def __init__(self, instance: Instance, connect_s: float) -> None:
        self._reuse, self._connect_s = reuse_of(instance.host, instance.port), connect_s

    async def send(self, request: ClientRequest, handler: ClientHandlerType) -> ClientResponse:
        connector: Any = request.session.connector
        if connector is not None and not isinstance(connector.connect, _Connect):
            connector.connect = _Connect(connector.connect)
        _attempts[request] = self
        try:
            response = await handler(request)
        except (aiohttp.ServerDisconnectedError, aiohttp.ClientOSError, ConnectionError):
            if self._follows_chunks:
                self._reuse.note_closed()
            raise
        finally:
            _attempts.pop(request, None)
        if "Transfer-Encoding" in response.headers and self._protocol is not None:
            _chunked_types[self._protocol] = response.headers.get("Content-Type", "")
        return response

    async def connect(
        self, connect: Any, request: ClientRequest, traces: Any, timeout: ClientTimeout
    ) -> Connection:
        # ``sock_connect`` excludes the name lookup and the wait for a free slot in the pool.
        timeout = ClientTimeout(
            total=timeout.total,
            connect=timeout.connect,
            sock_read=timeout.sock_read,
            sock_connect=shorter(timeout.sock_connect or None, self._connect_s),
            ceil_threshold=timeout.ceil_threshold,
        )
        while True:
            connection: Connection = await connect(request, traces=traces, timeout=timeout)
            self._protocol = connection.protocol
            content_type = _chunked_types.pop(self._protocol, None)
            if content_type is None:
                return connection
            try:
                self._follows_chunks = await self._reuse.allows_async(content_type, self._is_closed)
            finally:
                if not self._follows_chunks:
                    connection.close()
            if self._follows_chunks:
                return connection

    def _is_closed(self) -> bool:
        return not self._protocol.is_connected()


class _Connect:
    """The replacement for a connector's ``connect`` method."""

    def __init__(self, connect: Any) -> None:
        self._connect = connect

    def __call__(self, req: ClientRequest, traces: Any, timeout: ClientTimeout) -> Any:
        if (attempt := _attempts.get(req)) is None:
            return self._connect(req, traces=traces, timeout=timeout)
        return attempt.connect(self._connect, req, traces, timeout)
