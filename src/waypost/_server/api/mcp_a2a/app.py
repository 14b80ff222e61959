"""Shared code for the MCP and A2A discovery APIs.

Their responses are JSON, allow cross-origin reads, and must be revalidated by caches.
"""

import copy
import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime
from hashlib import sha256
from typing import Final, Self, TypeVar

import msgspec

from waypost._server.api.http_server.app import Handler, HttpApi, Response
from waypost._server.api.http_server.errors import UnknownRoute, headers_of, status_of
from waypost._server.api.http_server.request import Request
from waypost._server.api.http_server.responses import BufferedResponse, Header
from waypost._server.api.http_server.router import Route, Router
from waypost._server.api.mcp_a2a.directory import Directory
from waypost._server.registry.views.interface import ReadView
from waypost.errors import Invalid, WaypostError

JSON: Final = "application/json"
PAGE_MAX: Final = 100
"""The maximum number of entries per page. The official MCP registry has the same limit."""
_CORS: Final = [
    (b"access-control-allow-origin", b"*"),
    (b"access-control-allow-methods", b"GET, OPTIONS"),
    (b"access-control-allow-headers", b"Authorization, Content-Type, If-None-Match"),
    (b"access-control-expose-headers", b"ETag"),
]
_T = TypeVar("_T")


class DirectoryApi(HttpApi[Route[Handler]]):
    """The base class of the APIs that read the directory.

    Route handlers are unbound methods, so that filtered copies of an API can share its router.
    """

    preflight = BufferedResponse(204, _CORS, b"")

    def __init__(
        self, router: Router[Route[Handler]], reads: ReadView, directory: Directory
    ) -> None:
        super().__init__(router, reads)
        self.directory = directory

    def filtered_for(self, reads: ReadView) -> Self:
        """Return a copy of the API that only exposes the services visible through ``reads``."""
        seen = copy.copy(self)
        seen.reads = reads
        return seen

    async def call(
        self, route: Route[Handler], request: Request, parameters: dict[str, str]
    ) -> Response:
        return await route.handler(self, request, **parameters)

    def unknown_route(self, path: str) -> WaypostError:
        served = ", ".join(self.router.resources)
        return UnknownRoute(
            f"The path {path[:200]!r} does not exist. These paths are available: {served}"
        )

    def error_response(self, error: Exception) -> BufferedResponse:
        if not isinstance(error, WaypostError):
            error = WaypostError("Internal server error. See this node's log for details.")
        status = status_of(error)
        return json_response(self.error_body(status, error.message), status, headers_of(error))

    def error_body(self, status: int, message: str) -> object:  # noqa: ARG002
        """Return the JSON body of an error response in this API's format."""
        return {"error": message}


def json_response(
    value: object, status: int = 200, headers: Iterable[Header] = ()
) -> BufferedResponse:
    return BufferedResponse.of(
        msgspec.json.encode(value), status, JSON.encode(), [*_CORS, *headers]
    )


def document(request: Request, value: object, media_type: str = JSON) -> BufferedResponse:
    """Build the response to a GET request, with an ETag for revalidation.

    The discovery specifications suggest caching responses for an hour. This response uses
    ``no-cache`` instead, so that clients don't keep seeing servers that have stopped.
    """
    body = msgspec.json.encode(value)
    tag = f'"{sha256(body).hexdigest()[:24]}"'
    headers = [*_CORS, (b"cache-control", b"no-cache"), (b"etag", tag.encode())]
    if tag in request.headers.get("if-none-match", ""):
        return BufferedResponse(304, headers, b"")
    return BufferedResponse.of(body, 200, media_type.encode(), headers)


def page_size(field: str, requested: int) -> int:
    """Validate the requested page size and cap it at ``PAGE_MAX``."""
    if requested < 1:
        raise Invalid(f"The {field} must be at least 1, but it is {requested}.", field=field)
    return min(requested, PAGE_MAX)


def cursor_at(position: object) -> str:
    """Encode the position of a page's last entry as a cursor.

    Unlike an offset, a position remains valid when entries are added or removed between requests.
    """
    return urlsafe_b64encode(msgspec.json.encode(position)).decode().rstrip("=")


def position_of(field: str, cursor: str, kind: type[_T]) -> _T:
    """Decode a cursor created by ``cursor_at``."""
    # Python 3.15 warns about "+" and "/" in URL-safe Base64.
    if "+" not in cursor and "/" not in cursor:
        with suppress(ValueError, msgspec.DecodeError, RecursionError):
            return msgspec.json.decode(urlsafe_b64decode(cursor + "=="), type=kind)
    raise Invalid(
        f"The {field} is invalid. Pass the value from the previous page unchanged.", field=field
    )


def read_time_ms(field: str, text: str) -> int:
    """Parse an RFC 3339 timestamp into Unix milliseconds.

    A space before the UTC offset is treated as "+". Clients often forget to escape "+" in a URL,
    and an unescaped "+" is decoded as a space.
    """
    try:
        timestamp = datetime.fromisoformat(re.sub(r" (?=\d\d:\d\d$)", "+", text.upper()))
    except ValueError:
        raise Invalid(
            f"{text[:80]!r} in {field} is not a valid timestamp. Use the format "
            "2026-01-31T12:00:00Z.",
            field=field,
        ) from None
    return round(timestamp.replace(tzinfo=timestamp.tzinfo or UTC).timestamp() * 1e6) // 1000
