"""The base class and response types for HTTP-based APIs.

Each API is an ASGI application that serves all paths under its prefix and formats errors according
to its own protocol. The base class implements the request checks and routing that all APIs share.
"""

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, Generic, Protocol, Self, TypeVar

import msgspec
from starlette.requests import Request
from starlette.types import Receive, Scope, Send

from waypost._server.api.http_server.disconnects import ClientGone
from waypost._server.api.http_server.errors import WrongMethod, error_response
from waypost._server.api.http_server.requests import check_head, check_origin
from waypost._server.api.http_server.router import AnyRoute, Router
from waypost._server.registry.chunking import cooperatively, joined
from waypost._server.registry.views.interface import ReadView
from waypost.errors import WaypostError

log = logging.getLogger("waypost.api.http")

BUFFERED_BYTES_MAX: Final = 1 << 20
"""The size of the largest body that is written at once. Encrypting it takes about one slice."""

Header = tuple[bytes, bytes]
Headers = list[Header]


class AsgiResponse(Protocol):
    """An ASGI response with a known status code."""

    @property
    def status_code(self) -> int:
        """The HTTP status code."""
        ...

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send the response."""
        ...


class BufferedResponse(msgspec.Struct, frozen=True, gc=False):
    """A response whose whole body is in memory."""

    status_code: int
    headers: Headers
    body: bytes

    @staticmethod
    def of(
        body: bytes = b"",
        status_code: int = 200,
        content_type: bytes = b"",
        headers: Iterable[Header] = (),
    ) -> "BufferedResponse":
        """Create a response, adding Content-Length and Content-Type to ``headers``."""
        all_headers = [*headers, (b"content-length", b"%d" % len(body))]
        if content_type:
            all_headers.append((b"content-type", content_type))
        return BufferedResponse(status_code, all_headers, body)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:  # noqa: ARG002
        """Send the response."""
        start = {"type": "http.response.start", "status": self.status_code, "headers": self.headers}
        await send(start)
        await send({"type": "http.response.body", "body": self.body})


class ChunkedResponse(msgspec.Struct, frozen=True, gc=False):
    """A response with a large body, which is written in chunks as the client reads it."""

    parts: list[bytes]
    content_type: bytes
    headers: Headers = []
    status_code: int = 200

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:  # noqa: ARG002
        """Send the response."""
        left = sum(map(len, self.parts))
        headers = [*self.headers, (b"content-length", b"%d" % left)]
        headers.append((b"content-type", self.content_type))
        start = {"type": "http.response.start", "status": self.status_code, "headers": headers}
        # Responses from a cache share their parts, so the largest part identifies the memory.
        await send(start | {"retained": (left, id(max(self.parts, key=len, default=b"")))})
        async for chunk in cooperatively(joined(self.parts)):
            left -= len(chunk)
            await send({"type": "http.response.body", "body": chunk, "more_body": left > 0})


def compacted(parts: list[bytes]) -> list[bytes]:
    """Join the parts of a body into one part, unless the body is large."""
    return [b"".join(parts)] if sum(map(len, parts)) <= BUFFERED_BYTES_MAX else parts


def response_of(parts: list[bytes], content_type: bytes, headers: Headers) -> AsgiResponse:
    """Return a successful response, which is written in chunks if it has several parts."""
    if len(parts) == 1:
        return BufferedResponse.of(parts[0], 200, content_type, headers)
    return ChunkedResponse(parts, content_type, headers)


AtOnce = BufferedResponse | asyncio.Future[None] | None
"""The return type of ``at_once``, which tries to handle a request without creating a task.

If the result is a response, the connection sends it immediately. If the result is None, the request
is handled by a regular ASGI call. If the result is a future, the connection waits for the future
and then calls ``at_once`` again with the future in ``scope["awaited"]``.
"""
Handler = Callable[..., Awaitable[AsgiResponse]]
"""A request handler.

It receives the request as its first argument and the path parameters as keyword arguments.
"""
_SAFE_METHODS: Final = ("GET", "HEAD", "OPTIONS")
_Route = TypeVar("_Route", bound=AnyRoute)


class HttpApi(ABC, Generic[_Route]):
    """An API that routes requests to handlers and converts their errors to responses."""

    name = "http"
    """The protocol name that is recorded in the change history."""
    preflight: BufferedResponse | None = None
    """The response to CORS preflight requests, or None if cross-origin requests are not allowed.

    The response is sent without authentication, because browsers do not include a token in
    preflight requests. Setting this attribute also disables the origin check, so every route of the
    API must be read-only.
    """
    has_login = False
    """True if the protocol has its own login mechanism. See ``token_hashes_of``."""

    def __init__(self, router: Router[_Route], reads: ReadView) -> None:
        self.router = router
        self.reads = reads
        """The view through which this API's handlers must read all catalog data."""

    @abstractmethod
    def filtered_for(self, reads: ReadView) -> Self:
        """Return a version of this API that reads through the permission-filtered ``reads``.

        The returned API may share a cache with the original API. In that case, it must check each
        cached entry against ``reads`` before using the entry.
        """

    def at_once(self, scope: Scope) -> AtOnce:  # noqa: ARG002
        """Try to handle a request synchronously, without creating a task.

        This method is only called for requests without a body. Return None if the request needs the
        regular asynchronous handler.
        """
        return None

    def close(self) -> None:
        """Complete all long-polling requests before shutdown, and stop new ones from blocking."""
        return

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one ASGI request."""
        try:
            response = await self.respond(Request(scope, receive))
        except ClientGone:
            return
        await response(scope, receive, send)

    async def respond(self, request: Request) -> AsgiResponse:
        """Return the response to a request, converting errors to error responses.

        Raise ``ClientGone`` if the client disconnects first.
        """
        try:
            check_head(request.scope)
            if "awaited" in request.scope:
                request.scope["awaited"].result()  # Re-raise the future's error, if any.
            return await self.perform(request)
        except ClientGone:
            raise
        except Exception as error:
            if not isinstance(error, WaypostError):
                log.error("A request failed with an unexpected error.", exc_info=error)
            return self.error_response(error)

    async def perform(self, request: Request) -> AsgiResponse:
        """Find the route for a request and call its handler.

        The request line and headers must already have been validated by ``check_head``.
        """
        path = self.path_of(request.scope)
        found = self.router.find(path)
        if found is None:
            raise self.unknown_route(path)
        resource, parameters = found
        route = resource.methods.get(request.method)
        if route is None:
            return self.other_method(request.method, resource.methods)
        if request.method not in _SAFE_METHODS and self.preflight is None:
            check_origin(request)
        return await self.call(route, request, parameters)

    # Hooks for subclasses

    def path_of(self, scope: Scope) -> str:
        """Return the request path to match against the routes."""
        path: str = scope["path"]
        return path

    async def token_hashes_of(self, request: Request) -> list[bytes]:  # noqa: ARG002
        """Return the token hashes that a request provides through the protocol's login mechanism.

        The default implementation returns an empty list.
        """
        return []

    async def call(
        self, route: _Route, request: Request, parameters: dict[str, str]
    ) -> AsgiResponse:
        """Call the route's handler with the request and its path parameters."""
        response: AsgiResponse = await route.handler(request, **parameters)
        return response

    def other_method(self, method: str, allowed: Iterable[str]) -> AsgiResponse:
        """Handle a request whose method is not allowed for its path."""
        raise WrongMethod(method, allowed)

    def error_response(self, error: Exception) -> AsgiResponse:
        """Return the response for an error. The default format is plain text."""
        return error_response(error)

    @abstractmethod
    def unknown_route(self, path: str) -> WaypostError:
        """Return the error to raise for an unknown path."""
