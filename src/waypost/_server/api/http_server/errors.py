"""The errors: what may be wrong with a request over HTTP before anybody knows what it asks for.

Each door tells these in the words of its own protocol; one that has none for them tells every error
as plain text.  The status and the headers of an error are the same for all doors but Consul's.
"""

import math
from collections.abc import Iterable
from typing import Final

from starlette.responses import Response

from waypost.errors import (
    Denied,
    Invalid,
    NoInstance,
    Overloaded,
    Rejected,
    TimedOut,
    Unauthenticated,
    Unavailable,
    UnknownCheck,
    UnknownInstance,
    UnknownNode,
    UnknownService,
    UnknownSession,
    WaypostError,
)

_INTERNAL: Final = "the server failed at this request, and logged why"


class UnknownRoute(Invalid):
    """Nothing is served at that path."""

    code = "not-found"


class WrongMethod(Invalid):
    """The path is served, and not with that method."""

    code = "method-not-allowed"

    def __init__(self, method: str, allowed: Iterable[str]) -> None:
        self.allow = ", ".join(sorted(allowed))
        super().__init__(f"{method[:20]} is not allowed here: use {self.allow}", field="method")


class CrossSite(Invalid):
    """A page of another site tries to change something here, by way of somebody's browser."""

    code = "cross-site"


class UnknownHost(Invalid):
    """The request was sent to a name that may be somebody else's."""

    code = "unknown-host"


class BodyTooSlow(Invalid):
    """The body did not arrive in time."""

    code = "body-too-slow"


class BodyTooLarge(Invalid):
    """The body is larger than is taken."""

    code = "body-too-large"


class UrlTooLong(Invalid):
    """The path and query are longer than is taken."""

    code = "url-too-long"


class HeadTooLarge(Invalid):
    """The headers are larger than is taken."""

    code = "headers-too-large"


STATUSES: Final[dict[type[WaypostError], int]] = {
    Unauthenticated: 401,
    Denied: 403,
    CrossSite: 403,
    UnknownHost: 403,
    UnknownRoute: 404,
    UnknownService: 404,
    UnknownInstance: 404,
    UnknownCheck: 404,
    UnknownNode: 404,
    UnknownSession: 404,
    NoInstance: 404,
    WrongMethod: 405,
    BodyTooSlow: 408,
    Rejected: 409,
    BodyTooLarge: 413,
    UrlTooLong: 414,
    HeadTooLarge: 431,
    Invalid: 400,
    TimedOut: 504,
    Unavailable: 503,
    WaypostError: 500,
}


def status_of(error: WaypostError) -> int:
    """The status of an error: its own, or that of its nearest base class that has one."""
    return next(STATUSES[kind] for kind in type(error).__mro__ if kind in STATUSES)


def headers_of(error: Exception) -> dict[str, str]:
    """The headers that tell a client, or a proxy, how to go on after an error."""
    headers: dict[str, str] = {}
    if isinstance(error, WrongMethod):
        headers["allow"] = error.allow
    if isinstance(error, Unauthenticated):
        headers["www-authenticate"] = "Bearer"  # not Basic: a browser would then keep the token
    if isinstance(error, Overloaded):
        headers["retry-after"] = str(math.ceil(error.retry_after))
    if isinstance(error, BodyTooSlow | BodyTooLarge):
        headers["connection"] = "close"  # the rest of the body is not read
    return headers


def error_response(error: Exception) -> Response:
    """Answer with an error as plain text; the details of an unexpected one stay in the log."""
    if not isinstance(error, WaypostError):
        return Response(_INTERNAL + "\n", 500, media_type="text/plain")
    return Response(error.message + "\n", status_of(error), headers_of(error), "text/plain")
