"""HTTP-level errors, and the mapping from errors to status codes and headers.

Each API formats errors according to its own protocol, with plain text as the default. All APIs
except the Consul API use the status codes and headers defined here.
"""

import math
from collections.abc import Iterable, Mapping
from typing import Any, Final

from waypost._server.api.http_server.responses import (
    TEXT,
    BufferedResponse,
    Headers,
    encode_headers,
)
from waypost.errors import (
    Denied,
    Invalid,
    NoInstance,
    Overloaded,
    Rejected,
    TimedOut,
    TokenExpired,
    Unauthenticated,
    Unavailable,
    UnknownCheck,
    UnknownInstance,
    UnknownNode,
    UnknownRollout,
    UnknownService,
    UnknownSession,
    WaypostError,
)

# The header that marks an expired token. Most APIs have no field for Waypost's error code.
ERROR_HEADER: Final = "x-waypost-error"


class UnknownRoute(Invalid):
    """No route matches the request path.

    Check the path. ``/openapi.json`` lists the valid ones.
    """

    code = "not-found"


class NotSupported(WaypostError):
    """The request needs a feature or an API that this node does not provide.

    Check the list of supported features, and that the node's options enable the API.
    """

    code = "not-supported"


class WrongMethod(Invalid):
    """The path exists but does not support the request method.

    Use a method from the ``Allow`` header.
    """

    code = "method-not-allowed"

    def __init__(self, method: str, allowed: Iterable[str]) -> None:
        self.allow = ", ".join(sorted(allowed))
        super().__init__(
            f"The method {method[:20]} is not allowed for this path. Use one of: {self.allow}.",
            field="method",
        )


class CrossSite(Invalid):
    """A browser sent a write request on behalf of a page from another origin.

    Send the request from a program, or from the registry's own console.
    """

    code = "cross-site"


class UnknownHost(Invalid):
    """The Host header is not a known name of this registry, which may indicate DNS rebinding.

    If the name is correct, add it to ``--public-name``.
    """

    code = "unknown-host"


class BodyTooSlow(Invalid):
    """The request body did not arrive within the timeout.

    Send the whole body without pauses.
    """

    code = "body-too-slow"


class BodyTooLarge(Invalid):
    """The request body exceeds the size limit.

    Split the request into smaller ones.
    """

    code = "body-too-large"


class UrlTooLong(Invalid):
    """The path and query exceed the length limit.

    Use fewer or shorter parameters.
    """

    code = "url-too-long"


class HeadTooLarge(Invalid):
    """The request headers exceed the size limit.

    Send fewer or shorter headers.
    """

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
    UnknownRollout: 404,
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
    NotSupported: 501,  # Clients would read 404 as "the data does not exist".
    TimedOut: 504,
    Unavailable: 503,
    WaypostError: 500,
}


def status_of(error: WaypostError) -> int:
    return code_of(error, STATUSES)


def code_of[Code](error: BaseException, codes: Mapping[Any, Code]) -> Code:
    """Return the code of an error's class, or of its nearest base class that has one."""
    return next(codes[kind] for kind in type(error).__mro__ if kind in codes)


def headers_of(error: Exception) -> Headers:
    """Return the response headers that an error requires, such as Allow or Retry-After."""
    headers: dict[str, str] = {}
    if isinstance(error, WrongMethod):
        headers["allow"] = error.allow
    if isinstance(error, Unauthenticated):
        # Do not offer Basic authentication, because browsers would prompt for and cache the token.
        headers["www-authenticate"] = "Bearer"
    if isinstance(error, TokenExpired):
        headers[ERROR_HEADER] = error.code
    if isinstance(error, Overloaded):
        headers["retry-after"] = str(math.ceil(error.retry_after))
    if isinstance(error, BodyTooSlow | BodyTooLarge):
        # Close the connection, because the rest of the request body will not be read.
        headers["connection"] = "close"
    return encode_headers(headers)


def error_response(error: Exception) -> BufferedResponse:
    """Return a plain-text error response, hiding the details of unexpected exceptions."""
    if not isinstance(error, WaypostError):
        text = b"An internal error occurred. See the server log for details.\n"
        return BufferedResponse.of(text, 500, TEXT)
    return BufferedResponse.of(
        f"{error.message}\n".encode(), status_of(error), TEXT, headers_of(error)
    )
