"""The door: a list of routes with their handlers, and the form in which it tells errors.

A door is an ASGI application for every path under its own.  It answers all that comes there, errors
included, in the words of its protocol; what every request goes through is the same for all doors.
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

Header = tuple[bytes, bytes]
Headers = list[Header]


class AsgiResponse(Protocol):
    """A response: an ASGI application that knows its status."""

    @property
    def status_code(self) -> int:
        """The status that it sends."""
        ...

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send it."""
        ...


class BufferedResponse(msgspec.Struct, frozen=True, gc=False):
    """A response whose body is complete."""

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
        """Make one with these headers and those that describe the body."""
        all_headers = [*headers, (b"content-length", b"%d" % len(body))]
        if content_type:
            all_headers.append((b"content-type", content_type))
        return BufferedResponse(status_code, all_headers, body)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:  # noqa: ARG002
        """Send it."""
        start = {"type": "http.response.start", "status": self.status_code, "headers": self.headers}
        await send(start)
        await send({"type": "http.response.body", "body": self.body})


class ChunkedResponse(msgspec.Struct, frozen=True, gc=False):
    """A response whose body may be too long to be copied at once: it leaves as the client reads."""

    parts: list[bytes]
    content_type: bytes
    headers: Headers = []
    status_code: int = 200

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:  # noqa: ARG002
        """Send it."""
        left = sum(map(len, self.parts))
        headers = [*self.headers, (b"content-length", b"%d" % left)]
        headers.append((b"content-type", self.content_type))
        await send({"type": "http.response.start", "status": self.status_code, "headers": headers})
        async for chunk in cooperatively(joined(self.parts)):
            left -= len(chunk)
            await send({"type": "http.response.body", "body": chunk, "more_body": left > 0})


AtOnce = BufferedResponse | asyncio.Future[None] | None
"""What a door can do without a task.  None leaves the request to the call.  When a future is done,
the door is asked again, and finds that future in the scope as ``awaited``."""
Handler = Callable[..., Awaitable[AsgiResponse]]
"""Takes the request, and the parameters in its path by their names."""
_SAFE_METHODS: Final = ("GET", "HEAD", "OPTIONS")
_Route = TypeVar("_Route", bound=AnyRoute)


class HttpApi(ABC, Generic[_Route]):
    """Takes a request to its handler, and answers with its result or an error."""

    name = "http"
    """What the history calls it."""
    preflight: BufferedResponse | None = None
    """The answer to ``OPTIONS``, if pages of other sites may use this door (CORS).

    Browsers ask for it without a token.  The origin is not checked, so every route must be a read.
    """
    has_login = False
    """Whether its clients say who they are in a way of their own: see ``token_hashes_of``."""

    def __init__(self, router: Router[_Route], reads: ReadView) -> None:
        self.router = router
        self.reads = reads
        """The only source of catalog data for this API's handlers."""

    @abstractmethod
    def filtered_for(self, reads: ReadView) -> Self:
        """Return this API for a principal whose handlers read through a filtered view.

        The result may share a cache only if each entry is checked against ``reads`` before use.
        """

    def at_once(self, scope: Scope) -> AtOnce:  # noqa: ARG002
        """Answer a request without a body if that needs no task."""
        return None

    def close(self) -> None:
        """The node stops: answer all waiting requests now, and let no new one wait."""
        return

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer one request."""
        try:
            response = await self.respond(Request(scope, receive))
        except ClientGone:
            return
        await response(scope, receive, send)

    async def respond(self, request: Request) -> AsgiResponse:
        """Perform a request, or tell what is wrong with it; raises ``ClientGone``."""
        try:
            check_head(request.scope)
            if "awaited" in request.scope:
                request.scope["awaited"].result()  # its error is the request's
            return await self.perform(request)
        except ClientGone:
            raise
        except Exception as error:
            if not isinstance(error, WaypostError):
                log.error("a request failed by our own mistake", exc_info=error)
            return self.error_response(error)

    async def perform(self, request: Request) -> AsgiResponse:
        """Find the route of a request whose head is sound, and call its handler."""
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

    # What a protocol may do in its own way

    def path_of(self, scope: Scope) -> str:
        """The path of a request as the routes have it."""
        path: str = scope["path"]
        return path

    async def token_hashes_of(self, request: Request) -> list[bytes]:  # noqa: ARG002
        """The hashes of the access tokens that a request's login stands for."""
        return []

    async def call(
        self, route: _Route, request: Request, parameters: dict[str, str]
    ) -> AsgiResponse:
        """Call a route's handler with what it takes."""
        response: AsgiResponse = await route.handler(request, **parameters)
        return response

    def other_method(self, method: str, allowed: Iterable[str]) -> AsgiResponse:
        """Answer a method that a path is not served with."""
        raise WrongMethod(method, allowed)

    def error_response(self, error: Exception) -> AsgiResponse:
        """Tell an error: as plain text, unless the protocol has a form of its own."""
        return error_response(error)

    @abstractmethod
    def unknown_route(self, path: str) -> WaypostError:
        """The error for a path that is not served."""
