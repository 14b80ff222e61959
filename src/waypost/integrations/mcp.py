"""Load balancing for clients of the official MCP SDK.

Example::

    client = mcp.Client(waypost.mcp.server("tools"))

A transport exception would terminate the SDK's whole client, so failures are returned as 503
responses instead. A ``tools/call`` request is retried only if the server's hints mark the tool as
read-only or idempotent.

A request that continues earlier work goes to the replica that began the work. If that replica is
gone, another one gets the request, because the replicas may share their state. Only a session never
moves.
"""

import asyncio
import re
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from math import inf
from time import monotonic
from typing import Any, Final, Unpack

import httpx2

from waypost._balance import Outcome, TrackedEndpoint
from waypost._client.consumer_core import SWEEP_S
from waypost._client.extras import missing_integration
from waypost._client.service import LiveService, StartedCall
from waypost._protocol.host_port import join_host_port
from waypost._protocol.mcp_a2a.mcp_messages import (
    READS,
    SESSION_GONE,
    SESSION_HEADER,
    EventParser,
    Handle,
    JsonRpc,
    handle,
    list_hints,
    message_in,
    offering_message_in,
)
from waypost._protocol.service_hosts import DOMAINS
from waypost._protocol.statuses import status_of_http
from waypost.integrations._call_target import REJECTED_HEADER
from waypost.integrations._outbound.balancer import Balancer
from waypost.integrations._outbound.httpx_transports import (
    AsyncHttpxCall,
    TransportOptions,
    TransportState,
)
from waypost.integrations._outbound.mcp_affinity import Affinity
from waypost.integrations._outbound.route import Route
from waypost.integrations.httpx2 import AsyncTransport as Httpx2Transport
from waypost.model import dotted_name, is_lane

__all__ = ["AsyncTransport", "TransportOptions", "server"]

HINTS_LAST_S: Final = 30.0
"""How long to cache an MCP server's tool hints, which mark tools as read-only or idempotent.

The hints change only when the server is redeployed, so they rarely need to be fetched again.
"""
RELIST_S: Final = 1.0
"""The shortest pause after a failed tool listing, so that not every call causes another."""
_HOSTS: Final = ("name", "address", "localhost")
"""The forms of the ``Host`` header, in the order in which they are tried.

The MCP SDKs accept only localhost by default, to protect against DNS rebinding in browsers.
"""
_BAD_HOST: Final = re.compile(rb"invalid host|host header", re.IGNORECASE)
"""Matches the 403 responses of the SDKs that do not use status 421 for a rejected ``Host``."""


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

    host = dotted_name(name)
    if "." in host and host.rpartition(".")[2] not in DOMAINS:  # It would be an ordinary host.
        host += ".service.waypost"
    url = name if "://" in name else f"http://{host}/mcp"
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
        self.affinity = Affinity(service)
        self.host = _HOSTS[0]
        """The form of the ``Host`` header that the server accepted last."""
        self.methods: dict[str, str] = {}
        """A map from each tool name to the HTTP method with the same retry semantics.

        Read-only tools map to GET, idempotent tools to PUT, and all other tools to POST.
        """
        self.hints_end_s = 0.0
        self.unlisted_s = -inf
        """The start of the latest tool listing that has failed."""
        self.listing = asyncio.Lock()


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
        self._servers = dict[tuple[str, str, str], _McpServer]()
        self._sweeps_s = 0.0

    async def _server(self, route: Route, url: httpx2.URL) -> _McpServer:
        """Return the state of the server at a URL and lane, and drop state that is obsolete."""
        if route.service.is_marked and not is_lane(route.service.name):
            # Marked and unmarked requests reach the same replicas, and may share a session.
            route = await self._router.find_async(url.host, url.port, url.scheme) or route
        key = url.host, url.path, route.service.name
        if monotonic() >= self._sweeps_s:
            self._sweeps_s = monotonic() + SWEEP_S
            for server in self._servers.values():
                server.affinity.release_if_unused()
            self._servers = {
                key: known for key, known in self._servers.items() if not known.service.is_released
            }
        known = self._servers.get(key)
        if known is None or known.service is not route.service:
            known = self._servers[key] = _McpServer(route.service)
        return known

    async def _call(self, route: Route, request: Any) -> Any:
        known = await self._server(route, request.url)
        message, session = message_in(await request.aread()), request.headers.get(SESSION_HEADER)
        needed = message.needs()
        if session is not None:
            needed = handle("session", session)
            if known.affinity.find(needed) is None:
                return _error(404, message, SESSION_GONE)
        elif (event_id := request.headers.get("last-event-id")) is not None:
            needed = handle("event", event_id)
        try:
            like = "GET" if session is None and READS.fullmatch(message.method) else "POST"
            if message.method == "tools/call" and session is None:
                await self._learn_hints(route, request, message, known)
                like = known.methods.get(message.params.name, "POST")
            return await _McpCall(self._state, route, request, known, like, message, needed).run()
        except httpx2.TransportError as error:
            if session and isinstance(error, httpx2.ConnectError):
                replica = known.affinity.find(handle("session", session))
                if replica is None or route.service.pool.find(replica.id) is None:
                    return _error(404, message, SESSION_GONE)
            return _error(
                503,
                message,
                f"The request to {request.url.host} failed with {type(error).__name__}: {error}",
            )
        finally:
            if session and request.method == "DELETE":
                known.affinity.forget(handle("session", session))
                known.affinity.release_if_unused()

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
            listing = message_in(body)
            response: httpx2.Response = await _McpCall(
                self._state, route, request, known, "GET", listing, listing.needs()
            ).run()
            return await response.aread()

        if known.methods and known.listing.locked():
            return
        async with known.listing:
            began_s, endpoints = monotonic(), route.service.pool.serving
            # Like a retry, another listing would only add load while no replica serves calls.
            is_failing = all(each.served_s < known.unlisted_s for each in endpoints)
            if began_s < known.hints_end_s or is_failing:
                return
            methods = await list_hints(message, call.headers, post)
            known.hints_end_s = monotonic() + (RELIST_S if methods is None else HINTS_LAST_S)
            if methods is None:
                known.unlisted_s = began_s
            else:
                known.methods, known.unlisted_s = methods, -inf


def _error(status: int, message: JsonRpc, text: str) -> httpx2.Response:
    return httpx2.Response(status, json=message.failure(text))


def _content(response: httpx2.Response) -> bytes:
    """Return the decoded body of a response that was read ahead, without consuming the response."""
    with suppress(httpx2.DecodingError):
        if type(response.stream) is httpx2.ByteStream:
            if "content-encoding" not in response.headers:
                return b"".join(response.stream)
            return httpx2.Response(200, headers=response.headers, stream=response.stream).read()
    return b""


def _rejects_host(response: httpx2.Response) -> bool:
    """Return True if the server refused the ``Host`` header, and so did not process the request."""
    status = response.status_code
    if REJECTED_HEADER in response.headers:  # The server is another service, whatever the host.
        return False
    return status == 421 or (status == 403 and bool(_BAD_HOST.search(_content(response))))


def _is_method_error(response: httpx2.Response) -> bool:
    """Return True if status 500 only carries the JSON-RPC error of a working replica."""
    return response.status_code == 500 and message_in(_content(response)).error is not None


class _McpCall(AsyncHttpxCall):
    def __init__(
        self,
        transport: TransportState,
        route: Route,
        request: Any,
        known: _McpServer,
        like: str,
        message: JsonRpc,
        needed: Handle | None,
    ) -> None:
        super().__init__(transport, route, request, like)
        self._known, self._message, self._host = known, message, known.host
        self._has_session = SESSION_HEADER in request.headers
        self._needed = needed if needed is not None and needed in known.affinity else None
        replica = self._needed and known.affinity.find(self._needed)
        self._replica = replica and (route.service.pool.find(replica.id) or replica)
        self._stays = False
        if self._replica is not None:
            self.may_hedge = False  # Another replica's "not found" would win the race.

    def first(self) -> TrackedEndpoint:
        return self._replica or super().first()

    def another(
        self,
        outcome: Outcome,
        otherwise: TrackedEndpoint | None = None,
        *,
        is_timeout: bool = False,
    ) -> TrackedEndpoint | None:
        if self._has_session:
            return None
        # A replica that is merely busy, or that closed an idle connection, still has the state.
        is_reachable = outcome != "failed_before_sending" and not is_timeout
        self._stays = (
            is_reachable and self._replica is not None and self.tried[-1] == self._replica.id
        )
        if self._stays and otherwise is None:
            return None
        return super().another(outcome, otherwise, is_timeout=is_timeout)

    def _untried(self) -> TrackedEndpoint | None:
        return None if self._stays else super()._untried()

    def outcome_of(self, response: Any) -> Outcome:
        return "client_error" if _is_method_error(response) else super().outcome_of(response)

    def after_response(self, started: StartedCall, response: Any) -> TrackedEndpoint | None:
        if _is_method_error(response):
            self.end(started, "client_error", status_of_http(response.status_code))
            self.is_unharmed = True
            return None
        return super().after_response(started, response)

    def _host_header(self, host: str, endpoint: TrackedEndpoint) -> str:
        instance = endpoint.instance
        return join_host_port(instance.host if host == "address" else host, instance.port)

    def addressed(self, endpoint: TrackedEndpoint, limit_s: float) -> tuple[Any, Any]:
        pool, sent = super().addressed(endpoint, limit_s)
        if self._host != "name":
            sent.headers["host"] = self._host_header(self._host, endpoint)
        return pool, sent

    def reads_ahead(self, response: Any) -> bool:
        """Return True if the response body should be read in full before it is returned.

        This applies to all responses except event streams, because a truncated body would crash the
        MCP SDK's client.
        """
        return not response.headers.get("content-type", "").startswith("text/event-stream")

    async def send(self, endpoint: TrackedEndpoint, limit_s: float) -> Any:
        affinity, message = self._known.affinity, self._message
        if message.method and message.id is not None and not self._has_session:
            affinity.note(handle("request", message.id), endpoint)  # A cancellation may follow.
        response = await self._send_with_accepted_host(endpoint, limit_s)
        if session := response.headers.get(SESSION_HEADER):
            affinity.note(handle("session", session), endpoint)
        if self._has_session:
            return response

        def note(event_id: str, data: bytes) -> None:
            if event_id:
                affinity.note(handle("event", event_id), endpoint)
            for offered in offering_message_in(data).offers():
                affinity.note(offered, endpoint)

        has_moved, first = self._needed is not None and endpoint is not self._replica, b""
        if self.reads_ahead(response):
            note("", first := _content(response))
        elif "content-encoding" not in response.headers:
            response.stream = events = _Events(response.stream, note)
            if self.is_idempotent or has_moved:
                first = await events.wait_for_first()
        if (
            has_moved
            and response.status_code in (200, 400, 404)
            and (error := message_in(first).error)
        ):
            await response.aclose()
            return _error(
                200,
                message,
                f"The replica of {self.route.service.name} that began this work is no longer "
                f"available, and another replica responded with {error.message!r}. Start again, or "
                "let the replicas share their state.",
            )
        return response

    async def _send_with_accepted_host(self, endpoint: TrackedEndpoint, limit_s: float) -> Any:
        host = self._known.host
        untried = [other for other in _HOSTS if other != host]
        while True:
            self._host = host  # ``addressed`` reads this before a hedge can change it.
            response = await super().send(endpoint, limit_s)
            if not _rejects_host(response):
                break
            if not untried:
                return response
            await response.aclose()
            host = untried.pop(0)
        self._known.host = host
        if host != "name" and response.has_redirect_location:
            # The server builds redirects from the Host header, but the client knows only the name.
            response.headers["location"] = response.headers["location"].replace(
                f"//{self._host_header(host, endpoint)}/",
                f"//{self.request.url.netloc.decode()}/",
                1,
            )
        return response


class _Events(httpx2.AsyncByteStream):
    """An event stream that reports each event before the caller receives it."""

    def __init__(self, stream: httpx2.AsyncByteStream, note: Callable[[str, bytes], None]) -> None:
        self._stream, self._chunks, self._begun = stream, aiter(stream), bytearray()
        self._parser, self._note = EventParser(), note

    def _messages_in(self, chunk: bytes) -> list[bytes]:
        events = self._parser.feed(chunk)
        for event in events:
            self._note(*event)
        return [data for _, data in events if data]

    async def wait_for_first(self) -> bytes:
        """Buffer the stream until its first message arrives, and return that message.

        If the stream fails earlier, no data has reached the caller, so the request can be retried.
        """
        try:
            async for chunk in self._chunks:
                self._begun += chunk
                if messages := self._messages_in(chunk):
                    return messages[0]
        except BaseException:
            await self.aclose()
            raise
        return b""

    async def __aiter__(self) -> AsyncIterator[bytes]:
        yield bytes(self._begun)
        async for chunk in self._chunks:
            self._messages_in(chunk)
            yield chunk

    async def aclose(self) -> None:
        await self._stream.aclose()
