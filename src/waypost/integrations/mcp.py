"""Lets the official MCP SDK call replicas by name: ``Client(waypost.mcp.server("tools"))``.

An exception from its transport ends the SDK's whole client, so this one answers 503 instead.  A
``tools/call`` is repeated only if the server's hints say that the tool is read-only or idempotent.
A client of the protocol before 2026-07-28 stays with the replica that has its session.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from time import monotonic
from typing import Any, Final, Unpack

import httpx2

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
from waypost.balance import Endpoint
from waypost.integrations._outbound.balanced_call import FailureKind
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


@asynccontextmanager
async def server(
    name: str, balancer: Balancer | None = None, **options: Unpack[TransportOptions]
) -> AsyncGenerator[Any]:
    """Make the transport for an ``mcp.Client``.

    ``name`` is a service that answers at ``/mcp``, or a URL such as ``https://tools/v2/mcp``.
    ``options`` are those of ``AsyncTransport``.
    """
    from mcp.client.streamable_http import streamable_http_client

    url = name if "://" in name else f"http://{name}/mcp"
    timeout = httpx2.Timeout(30, read=300)  # the SDK's own
    async with (
        httpx2.AsyncClient(
            transport=AsyncTransport(balancer, **options), timeout=timeout
        ) as client,
        streamable_http_client(url, http_client=client) as streams,
    ):
        yield streams


class _McpServer:
    """What is known of the server at one URL."""

    def __init__(self) -> None:
        self.sessions: dict[str, Endpoint] = {}
        self.wants_address = False
        """Whether it refuses the service's name as ``Host``, as the SDK's servers do by default."""
        self.methods: dict[str, str] = {}
        """For each tool, the method of HTTP that its hints make it like."""
        self.hints_end_s = 0.0
        self.listing = asyncio.Lock()


class AsyncTransport(Httpx2Transport):
    """For an ``httpx2.AsyncClient`` that is given to the SDK, such as one with ``auth``."""

    def __init__(
        self, balancer: Balancer | None = None, **options: Unpack[TransportOptions]
    ) -> None:
        """The arguments are those of ``waypost.httpx2.AsyncTransport``."""
        super().__init__(balancer, **options)
        self._servers = defaultdict[tuple[str, str], _McpServer](_McpServer)

    async def _call(self, route: Route, request: Any) -> Any:
        known = self._servers[request.url.host, request.url.path]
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
            return _error(503, message, f"{request.url.host}: {type(error).__name__}: {error}")
        finally:
            if session and request.method == "DELETE":
                known.sessions.pop(session, None)

    async def _learn_hints(
        self, route: Route, call: httpx2.Request, message: JsonRpc, known: _McpServer
    ) -> None:
        """List the tools as the same client.  The SDK itself does so only after its first call."""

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

    def another(self, failure: FailureKind, otherwise: Endpoint | None = None) -> Endpoint | None:
        return None if self._replica else super().another(failure, otherwise)

    def addressed(self, endpoint: Endpoint, limit_s: float) -> tuple[Any, Any]:
        pool, sent = super().addressed(endpoint, limit_s)
        if self._known.wants_address:
            sent.headers = sent.headers.copy()
            sent.headers["host"] = join_host_port(endpoint.instance.host, endpoint.instance.port)
        return pool, sent

    def reads_ahead(self, response: Any) -> bool:
        """A JSON body that broke off later would end the client, too."""
        return not response.headers.get("content-type", "").startswith("text/event-stream")

    async def send(self, endpoint: Endpoint, limit_s: float) -> Any:
        had_address = self._known.wants_address
        response = await super().send(endpoint, limit_s)
        if response.status_code == 421:  # nothing has been done (RFC 9110, 15.5.20)
            self._known.wants_address = not had_address
            await response.aclose()
            response = await super().send(endpoint, limit_s)
        if self.is_idempotent and not self.reads_ahead(response):
            response.stream = events = _Events(response.stream)
            if "content-encoding" not in response.headers:
                await events.wait_for_first()
        if self._replica is None and SESSION_HEADER in response.headers:
            self._known.sessions[response.headers[SESSION_HEADER]] = endpoint
        return response


class _Events(httpx2.AsyncByteStream):
    """An event stream.  Until its first message has come, another replica can still answer."""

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
