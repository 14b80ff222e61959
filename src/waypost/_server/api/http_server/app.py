"""The base class of the HTTP-based APIs, and the responses that are sent in several parts.

Each API serves all paths under its prefix, and formats errors according to its own protocol.
"""

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final, Protocol, Self

import msgspec

from waypost._server.api.http_server.errors import NotSupported, WrongMethod, error_response
from waypost._server.api.http_server.request import Request
from waypost._server.api.http_server.responses import BufferedResponse, Headers
from waypost._server.api.http_server.router import AnyRoute, PathRoutes, Router
from waypost._server.api.http_server.tokens import sent_token
from waypost._server.api.http_server.validation import check_head, check_origin
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import CHUNK_BYTES, cooperatively, joined
from waypost.errors import WaypostError

# The largest body that is written at once. Encrypting it takes about one time slice of the
# scheduler.
BUFFERED_BYTES_MAX: Final = 1 << 20

log = logging.getLogger("waypost.api.http")


class StreamedResponse(Protocol):
    """A response that writes its body in several parts."""

    @property
    def status_code(self) -> int: ...

    async def send(self, request: Request) -> None: ...


Response = BufferedResponse | StreamedResponse


class ChunkedResponse(msgspec.Struct, frozen=True, gc=False):
    """A response with a large body, which is written in chunks as the client reads it."""

    parts: list[bytes]
    content_type: bytes
    headers: Headers = []
    status_code: int = 200

    async def send(self, request: Request) -> None:
        size = sum(map(len, self.parts))
        headers = [*self.headers, (b"content-type", self.content_type)]
        if size <= CHUNK_BYTES:
            request.respond(BufferedResponse(self.status_code, headers, b"".join(self.parts)))
            return

        # The body stays in memory until it is sent. Responses from a cache share their parts, so
        # the id of the largest part is the key that identifies this memory.
        key = id(max(self.parts, key=len))
        request.start_response(
            self.status_code, headers, size, retained_bytes=size, retained_key=key
        )

        async for chunk in cooperatively(joined(self.parts)):
            size -= len(chunk)
            if not size:
                # End the response together with its last chunk. As soon as a proxy has the last
                # byte, it may send another client's request on this connection.
                request.end_response(chunk)
                return
            await request.write(chunk)


def compacted(parts: list[bytes]) -> list[bytes]:
    """Join the parts of a body into one part, unless the body is large."""
    return [b"".join(parts)] if sum(map(len, parts)) <= BUFFERED_BYTES_MAX else parts


def response_of(parts: list[bytes], content_type: bytes, headers: Headers) -> Response:
    """Return a successful response, which is written in chunks if it has several parts."""
    if len(parts) == 1:
        return BufferedResponse.of(parts[0], 200, content_type, headers)
    return ChunkedResponse(parts, content_type, headers)


# The result of `at_once`, which tries to handle a request without creating a task. A response is
# sent immediately. With None, the request goes to its route's handler. With a future, the
# connection waits for it, and calls `at_once` again with the future in `request.awaited`.
AtOnce = BufferedResponse | asyncio.Future[None] | None

# A request handler. It receives the request as its first argument and the path parameters as
# keyword arguments.
Handler = Callable[..., Awaitable[Response]]

_SAFE_METHODS: Final = ("GET", "HEAD", "OPTIONS")


class HttpApi[Route: AnyRoute](ABC):
    """An API that routes requests to handlers and converts their errors to responses."""

    name = "http"  # The protocol's name in the change history.
    has_login = False  # True if the protocol has its own login mechanism. See `token_hashes_of`.

    def __init__(self, router: Router[Route], reads: ReadView) -> None:
        self.router = router
        self.reads = reads  # The view through which this API's handlers must read all catalog data.

    @abstractmethod
    def filtered_for(self, reads: ReadView) -> Self:
        """Return a version of this API that reads through the permission-filtered ``reads``.

        The returned API may share a cache with the original API. In that case, it must check each
        cached entry against ``reads`` before using the entry.
        """

    def at_once(self, request: Request) -> AtOnce:  # noqa: ARG002
        """Try to handle a GET without a body at once, instead of in a task. See ``AtOnce``."""
        return None

    def close(self) -> None:
        """Complete all long-polling requests before shutdown, and stop new ones from blocking."""
        return

    def find(self, request: Request) -> tuple[PathRoutes[Route], dict[str, str]]:
        """Check a request's head, and return the routes and the parameters of its path."""
        check_head(request.head)
        path = self.path_of(request)
        matched = self.router.find(path)
        if matched is None:
            raise self.unknown_route(path)
        return matched

    def start(
        self, request: Request, resource: PathRoutes[Route], parameters: dict[str, str]
    ) -> Awaitable[Response]:
        """Call the handler of the request's method. The result may raise ``ClientGone``."""
        if request.awaited is not None:
            request.awaited.result()  # Re-raise the future's error, if any.

        route = resource.methods.get(request.method)
        if route is None:
            return self.other_method(request.method, resource.methods)

        if request.method not in _SAFE_METHODS:
            check_origin(request.headers)
        return self.call(route, request, parameters)

    # Hooks for subclasses

    def path_of(self, request: Request) -> str:
        """Return the request path to match against the routes."""
        return request.path

    def observe(  # noqa: B027 - most APIs record nothing
        self, resource: PathRoutes[Route] | None, method: str, status: int, started_s: float
    ) -> None:
        """Record a request that started at a ``perf_counter`` time. Its path may be unknown."""

    def token_of(self, request: Request, *, is_enforced: bool) -> str:  # noqa: ARG002
        """Return the request's token, or "". ``is_enforced`` is True if every request needs one."""
        return sent_token(request.headers)

    async def token_hashes_of(self, request: Request) -> list[bytes]:  # noqa: ARG002
        """Return the token hashes that a request provides through the protocol's own login."""
        return []

    async def public_response(
        self,
        request: Request,  # noqa: ARG002
        error: WaypostError,  # noqa: ARG002
    ) -> BufferedResponse | None:
        """Return the response to a client that failed to authenticate, or None to send ``error``.

        No grants apply here, so the response must not reveal any service, key or identity.
        """
        return None

    def call(
        self, route: Route, request: Request, parameters: dict[str, str]
    ) -> Awaitable[Response]:
        response: Awaitable[Response] = route.handler(request, **parameters)
        return response

    async def other_method(self, method: str, allowed: Iterable[str]) -> Response:
        """Handle a request whose method is not allowed for its path."""
        raise WrongMethod(method, allowed)

    def error_response(self, error: Exception) -> BufferedResponse:
        """Return the response for an error. The default format is plain text."""
        return error_response(error)

    @abstractmethod
    def unknown_route(self, path: str) -> WaypostError:
        """Return the error to raise for an unknown path."""


AnyApi = HttpApi[Any]


class DisabledApi(HttpApi[AnyRoute]):
    """Stands in for an API that is not enabled on this node, and responds with 501."""

    def __init__(self, reads: ReadView, message: str) -> None:
        super().__init__(Router[AnyRoute](()), reads)
        self._message = message
        self._has_logged = False

    def filtered_for(self, reads: ReadView) -> Self:  # noqa: ARG002
        return self

    async def public_response(self, request: Request, error: WaypostError) -> BufferedResponse:  # noqa: ARG002
        """Give the same response without a token, because no token would help."""
        return self.error_response(self.unknown_route(request.path))

    def unknown_route(self, path: str) -> NotSupported:  # noqa: ARG002
        if not self._has_logged:  # Many client libraries show only the status code.
            self._has_logged = True
            log.warning("A client has received 501. %s", self._message)
        return NotSupported(self._message)
