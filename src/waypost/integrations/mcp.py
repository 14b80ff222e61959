"""Load balancing for clients of the official MCP SDK.

Example::

    client = mcp.Client(waypost.mcp.server("tools"))

A transport exception would terminate the SDK's whole client, so failures are returned as 503
responses instead. A ``tools/call`` request is retried only if the server's hints mark the tool as
read-only or idempotent. With protocol versions before 2026-07-28, a client stays on the replica
that holds its session.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from time import monotonic
from typing import Any, Final, Unpack

import httpx2

from waypost._client.core import SWEEP_S
from waypost._client.extras import missing_integration
from waypost._client.service import LiveService
from waypost._protocol.agents.mcp_messages import (
    EVENT,
    READS,
    SESSION_GONE,
    SESSION_HEADER,
    JsonRpc,
    list_hints,
    message_in,
)
from waypost._protocol.host_port import join_host_port
from waypost.balance import Endpoint, Outcome
from waypost.integrations._outbound.balancer import Balancer
from waypost.integrations._outbound.httpx_transports import (
    AsyncHttpxCall,
    TransportOptions,
    TransportState,
)
from waypost.integrations._outbound.route import Route
from waypost.integrations.httpx2 import AsyncTransport as Httpx2Transport

__all__ = ["AsyncTransport", "TransportOptions", "server"]

HINTS_LAST_S: Final = 30.0
"""How long to cache an MCP server's tool hints, which mark tools as read-only or idempotent.

The hints change only when the server is redeployed, so they rarely need to be fetched again.
"""


@asynccontextmanager
async def server(
    name: str, balancer: Balancer | None = None, **options: Unpack[TransportOptions]
) -> AsyncGenerator[Any]:
    """Create a transport for ``mcp.Client`` that balances requests over a server's replicas.

    Args:
        name: The name of a service that serves MCP at "/mcp", or a URL whose host is the service
            name, such as "https://tools/v2/mcp".
        balancer: The load-balancing and retry settings. Defaults to ``Balancer()``, which uses the
            registry in ``$WAYPOST``.
        **options: The arguments of ``httpx2.AsyncHTTPTransport``, such as ``verify``. See
            ``TransportOptions``.

    Yields:
        The read and write streams that the SDK expects from a transport.
    """
    try:
        from mcp.client.streamable_http import streamable_http_client
    except ModuleNotFoundError as error:
        raise missing_integration("mcp", error) from error

    url = name if "://" in name else f"http://{name}/mcp"
    timeout = httpx2.Timeout(30, read=300)  # These are the SDK's defaults.
    async with (
        httpx2.AsyncClient(
            transport=AsyncTransport(balancer, **options), timeout=timeout
        ) as client,
        streamable_http_client(url, http_client=client) as streams,
    ):
        yield streams


class _McpServer:
    """The cached state of the MCP server at one URL."""

    def __init__(self, service: LiveService) -> None:
        self.service = service
        self.sessions: dict[str, Endpoint] = {}
        self.wants_address = False
        """Whether to send the instance's address in the ``Host`` header instead of the service
        name.

        This is necessary for servers built with the MCP SDK, which reject unknown host names by
        default.
        """
        self.methods: dict[str, str] = {}
        """A map from each tool name to the HTTP method with the same retry semantics.

        Read-only tools map to GET, idempotent tools to PUT, and all other tools to POST.
        """
        self.hints_end_s = 0.0
        self.listing = asyncio.Lock()

    def drop_lost_sessions(self) -> None:
        """Forget the sessions of removed replicas, and hold the service only for the others."""
        find = self.service.pool.find
        self.sessions = {id_: at for id_, at in self.sessions.items() if find(at.id) is at}
        if not self.sessions:
            self.service.holders.discard(self)


class AsyncTransport(Httpx2Transport):
    """An MCP-aware transport for an ``httpx2.AsyncClient`` that is passed to the MCP SDK.

    Use it instead of ``server`` to customize the HTTP client, for example with ``auth``. If no
    replica responds, it returns a 503 response with a JSON-RPC error instead of raising.
    """

    def __init__(
        self, balancer: Balancer | None = None, **options: Unpack[TransportOptions]
    ) -> None:
        """Create a transport.

        Args:
            balancer: The load-balancing and retry settings. Defaults to ``Balancer()``, which uses
                the registry in ``$WAYPOST``.
            **options: The arguments of the library's ``HTTPTransport``: ``verify``, ``cert``,
                ``trust_env``, ``http1``, ``http2``, ``limits``, ``proxy``, ``uds``,
                ``local_address``, ``retries`` and ``socket_options``. Pass these options to the
                transport, because the client ignores them when it uses a custom transport. See
                ``TransportOptions``.
        """
        super().__init__(balancer, **options)
        self._servers = dict[tuple[str, str], _McpServer]()
        self._sweeps_s = 0.0

    def _server(self, route: Route, key: tuple[str, str]) -> _McpServer:
        """Return the state of the server at a host and path, and drop state that is obsolete."""
        if monotonic() >= self._sweeps_s:
            self._sweeps_s = monotonic() + SWEEP_S
            for server in self._servers.values():
                server.drop_lost_sessions()
            self._servers = {
                key: known for key, known in self._servers.items() if not known.service.is_released
            }
        known = self._servers.get(key)
        if known is None or known.service is not route.service:
            known = self._servers[key] = _McpServer(route.service)
        return known

    async def _call(self, route: Route, request: Any) -> Any:
        known = self._server(route, (request.url.host, request.url.path))
        message, session = message_in(await request.aread()), request.headers.get(SESSION_HEADER)
        if session is not None:
            replica = known.sessions.get(session)
            if replica is None or route.service.pool.find(replica.id) is not replica:
                known.sessions.pop(session, None)
                return _error(404, message, SESSION_GONE)
        try:
            like = "GET" if session is None and READS.fullmatch(message.method) else "POST"
            if message.method == "tools/call" and session is None:
                await self._learn_hints(route, request, message, known)
                like = known.methods.get(message.params.name, "POST")
            return await _McpCall(self._state, route, request, known, like).run()
        except httpx2.TransportError as error:
            return _error(
                503,
                message,
                f"The request to {request.url.host} failed with {type(error).__name__}: {error}",
            )
        finally:
            if session and request.method == "DELETE":
                known.sessions.pop(session, None)
                known.drop_lost_sessions()

    async def _learn_hints(
        self, route: Route, call: httpx2.Request, message: JsonRpc, known: _McpServer
    ) -> None:
        """Fetch and cache the server's tool hints, unless they are already cached.

        The hints determine whether a tool call is safe to retry. The MCP SDK fetches the tool list
        only after its first tool call, so this transport has to fetch the list itself.
        """

        async def post(headers: dict[str, str], body: bytes) -> bytes:
            request = httpx2.Request(
                "POST", call.url, headers=headers, content=body, extensions=call.extensions
            )
            response: httpx2.Response = await _McpCall(
                self._state, route, request, known, "GET"
            ).run()
            return await response.aread()

        if known.methods and known.listing.locked():
            return
        async with known.listing:
            if monotonic() < known.hints_end_s:
                return
            methods = await list_hints(message, call.headers, post)
            known.hints_end_s = monotonic() + (1 if methods is None else HINTS_LAST_S)
            if methods is not None:
                known.methods = methods


def _error(status: int, message: JsonRpc, text: str) -> httpx2.Response:
    return httpx2.Response(status, json=message.failure(text))


class _McpCall(AsyncHttpxCall):
    def __init__(
        self,
        transport: TransportState,
        route: Route,
        request: Any,
        known: _McpServer,
        like: str,
    ) -> None:
        super().__init__(transport, route, request, like)
        self._known = known
        self._replica = known.sessions.get(request.headers.get(SESSION_HEADER))

    def first(self) -> Endpoint:
        return self._replica or super().first()

    def another(
        self, outcome: Outcome, otherwise: Endpoint | None = None, *, is_timeout: bool = False
    ) -> Endpoint | None:
        return None if self._replica else super().another(outcome, otherwise, is_timeout=is_timeout)

    def addressed(self, endpoint: Endpoint, limit_s: float) -> tuple[Any, Any]:
        pool, sent = super().addressed(endpoint, limit_s)
        if self._known.wants_address:
            sent.headers = sent.headers.copy()
            sent.headers["host"] = join_host_port(endpoint.instance.host, endpoint.instance.port)
        return pool, sent

    def reads_ahead(self, response: Any) -> bool:
        """Return True if the response body should be read in full before it is returned.

        This applies to all responses except event streams, because a truncated body would crash the
        MCP SDK's client.
        """
        return not response.headers.get("content-type", "").startswith("text/event-stream")

    async def send(self, endpoint: Endpoint, limit_s: float) -> Any:
        had_address = self._known.wants_address
        response = await super().send(endpoint, limit_s)
        # Status 421 means that the server rejected the Host header without processing the request
        # (RFC 9110, section 15.5.20). Switch the header between the service name and the instance's
        # address, and resend the request.
        if response.status_code == 421:
            self._known.wants_address = not had_address
            await response.aclose()
            response = await super().send(endpoint, limit_s)
        if self.is_idempotent and not self.reads_ahead(response):
            response.stream = events = _Events(response.stream)
            if "content-encoding" not in response.headers:
                await events.wait_for_first()
        if self._replica is None and SESSION_HEADER in response.headers:
            self._known.sessions[response.headers[SESSION_HEADER]] = endpoint
            self._known.service.holders.add(self._known)
        return response


class _Events(httpx2.AsyncByteStream):
    """An event stream that is buffered until its first message arrives.

    If the stream fails before the first message, no data has reached the caller yet, so the request
    can be retried.
    """

    def __init__(self, stream: httpx2.AsyncByteStream) -> None:
        self._stream, self._chunks, self._begun = stream, aiter(stream), bytearray()

    async def wait_for_first(self) -> None:
        try:
            async for chunk in self._chunks:
                self._begun += chunk
                if b"\n" in chunk and EVENT.search(self._begun):
                    return
        except BaseException:
            await self.aclose()
            raise

    async def __aiter__(self) -> AsyncIterator[bytes]:
        yield bytes(self._begun)
        async for chunk in self._chunks:
            yield chunk

    async def aclose(self) -> None:
        await self._stream.aclose()
