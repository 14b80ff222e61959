"""What the APIs for agents have in common: JSON that any page may read, and no cache may keep."""

import copy
import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Mapping
from datetime import UTC, datetime
from hashlib import sha256
from typing import Final, Self, TypeVar

import msgspec
from starlette.requests import Request

from waypost._server.api.agents.directory import AgentDirectory
from waypost._server.api.http_server.app import AsgiResponse, BufferedResponse, Handler, HttpApi
from waypost._server.api.http_server.errors import UnknownRoute, headers_of, status_of
from waypost._server.api.http_server.router import Route, Router
from waypost._server.registry.views.interface import ReadView
from waypost.errors import Invalid, WaypostError

JSON: Final = "application/json"
PAGE_MAX: Final = 100
_CORS: Final = [
    (b"access-control-allow-origin", b"*"),
    (b"access-control-allow-methods", b"GET, OPTIONS"),  # browsers always allow POST
    (b"access-control-allow-headers", b"Authorization, Content-Type, If-None-Match"),
    (b"access-control-expose-headers", b"ETag"),
]
_HOST: Final = re.compile(r"[\w.:\[\]-]{1,260}", re.ASCII)
_T = TypeVar("_T")


class DirectoryApi(HttpApi[Route[Handler]]):
    """A door whose handlers are its own methods, not yet bound, so that a copy can use them."""

    preflight = BufferedResponse(204, _CORS, b"")

    def __init__(
        self, router: Router[Route[Handler]], reads: ReadView, directory: AgentDirectory
    ) -> None:
        super().__init__(router, reads)
        self.directory = directory

    def filtered_for(self, reads: ReadView) -> Self:
        """The directory is shared, and is told with each question what the caller may see."""
        seen = copy.copy(self)
        seen.reads = reads
        return seen

    async def call(
        self, route: Route[Handler], request: Request, parameters: dict[str, str]
    ) -> AsgiResponse:
        return await route.handler(self, request, **parameters)

    def unknown_route(self, path: str) -> UnknownRoute:
        served = ", ".join(self.router.resources)
        return UnknownRoute(f"nothing is served at {path[:200]!r}: there are {served}")

    def error_response(self, error: Exception) -> AsgiResponse:
        if not isinstance(error, WaypostError):
            error = WaypostError("the server failed at this request, and logged why")
        status = status_of(error)
        return json_response(self.error_body(status, error.message), status, headers_of(error))

    def error_body(self, status: int, message: str) -> object:  # noqa: ARG002
        """An error in the form of this API."""
        return {"error": message}


def json_response(
    value: object, status: int = 200, headers: Mapping[str, str] | None = None
) -> BufferedResponse:
    more = [(name.encode(), text.encode()) for name, text in (headers or {}).items()]
    return BufferedResponse.of(msgspec.json.encode(value), status, JSON.encode(), [*_CORS, *more])


def document(request: Request, value: object, media_type: str = JSON) -> BufferedResponse:
    """Answer a GET.  The specifications suggest an hour of caching, which would list the dead."""
    body = msgspec.json.encode(value)
    tag = f'"{sha256(body).hexdigest()[:24]}"'
    headers = [*_CORS, (b"cache-control", b"no-cache"), (b"etag", tag.encode())]
    if tag in request.headers.get("if-none-match", ""):
        return BufferedResponse(304, headers, b"")
    return BufferedResponse.of(body, 200, media_type.encode(), headers)


def origin_of(request: Request) -> str:
    """The URL by which this client reaches this node."""
    host = request.headers.get("host", "")
    if not _HOST.fullmatch(host):
        raise Invalid("host: the answer has URLs, so give this header as name:port", field="host")
    return f"{request.scope['scheme']}://{host}"


def page_size(field: str, requested: int) -> int:
    """How many entries a page gets."""
    if requested < 1:
        raise Invalid(f"{field}: {requested} is too few: ask for 1 to {PAGE_MAX}", field=field)
    return min(requested, PAGE_MAX)


def cursor_at(position: object) -> str:
    """A cursor names the last entry of a page, so others may come and go between two pages."""
    return urlsafe_b64encode(msgspec.json.encode(position)).decode().rstrip("=")


def position_of(field: str, cursor: str, kind: type[_T]) -> _T:
    """Read what ``cursor_at`` has written."""
    try:
        return msgspec.json.decode(urlsafe_b64decode(cursor + "=="), type=kind)
    except (ValueError, msgspec.DecodeError):
        raise Invalid(f"{field}: give it as the previous page had it", field=field) from None


def read_time_ms(field: str, text: str) -> int:
    """Read a moment of RFC 3339 as Unix time.  A '+' that was not escaped has become a space."""
    try:
        timestamp = datetime.fromisoformat(re.sub(r" (?=\d\d:\d\d$)", "+", text.upper()))
    except ValueError:
        raise Invalid(
            f"{field}: {text[:80]!r} is no time: write it as 2026-01-31T12:00:00Z", field=field
        ) from None
    return round(timestamp.replace(tzinfo=timestamp.tzinfo or UTC).timestamp() * 1e6) // 1000
