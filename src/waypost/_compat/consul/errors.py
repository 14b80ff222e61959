"""Convert errors to Consul's format, an HTTP status with one line of plain text.

Clients act on the status, and some of them also match on the text.
"""

from typing import Final

from waypost._server.api.http_server.errors import (
    BodyTooLarge,
    BodyTooSlow,
    CrossSite,
    HeadTooLarge,
    UnknownHost,
    UrlTooLong,
    code_of,
    headers_of,
)
from waypost._server.api.http_server.responses import BufferedResponse
from waypost._server.registry.auth.principals import UNKNOWN_TOKEN
from waypost.errors import (
    CutOff,
    Denied,
    Invalid,
    Overloaded,
    Rejected,
    TokenExpired,
    Unauthenticated,
    Unavailable,
    UnknownCheck,
    UnknownInstance,
    UnknownService,
    UnknownSession,
    WaypostError,
)

PLAIN: Final = b"text/plain; charset=utf-8"

# The words with which Consul rejects a token that does not exist or has expired.
UNKNOWN_ACL: Final = "ACL not found"

# The advice for a request that only an agent can serve correctly.
USE_AGENT: Final = "Run 'waypost agent' on the client's machine and connect to 127.0.0.1:8500"

# The HTTP status for each error class. Most temporary errors map to 500. If a read fails with any
# other status, Consul's Go client treats its lock as lost.
_STATUSES: Final[dict[type[WaypostError], int]] = {
    Unauthenticated: 403,  # Clients read 401 as "ACL support disabled".
    Denied: 403,
    UnknownHost: 403,
    CrossSite: 403,
    UnknownService: 404,
    UnknownInstance: 404,
    UnknownCheck: 404,
    UnknownSession: 404,
    BodyTooSlow: 408,
    BodyTooLarge: 413,
    UrlTooLong: 414,
    HeadTooLarge: 431,
    Overloaded: 429,
    Invalid: 400,
    Rejected: 400,  # Clients would retry a 429 or 500, and read a 409 as a transaction's result.
    CutOff: 503,
    Unavailable: 500,
    WaypostError: 500,
}

# The header of a list that is empty because the request has no token.
DENY_HEADER: Final = b"x-consul-default-acl-policy", b"deny"


class ConsulError(WaypostError):
    """An error with the exact status and message to send to a Consul client."""

    code = "refused"

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class MethodNotAllowed(ConsulError):
    def __init__(self, method: str, allowed: str) -> None:
        super().__init__(405, f"method {method[:20]} not allowed")
        self.allowed = allowed


class Moved(ConsulError):
    """The client must repeat the request with the canonical form of its path."""

    def __init__(self, location: bytes) -> None:
        super().__init__(301, "")
        self.location = location


def _phrase_of(error: WaypostError, *, has_leader: bool) -> str:
    """Return the words by which Consul's clients recognize an error, or "". Do not reword them."""
    match error:
        case BodyTooLarge():  # OpenTofu looks for "too large", and Vault for "is too large".
            return "Request body is too large"
        case TokenExpired():  # Consul uses these words too, and clients then log in again.
            return UNKNOWN_ACL
        case Unauthenticated() if error.message == UNKNOWN_TOKEN:
            return UNKNOWN_ACL
        case Unauthenticated() | Denied():
            return "Permission denied"
        case Overloaded():
            return "rate limit exceeded"
        case Unavailable() if not has_leader:
            return "No cluster leader"
        case _:
            return ""


def error_response(error: Exception, *, has_leader: bool = True) -> BufferedResponse:
    if isinstance(error, Moved):
        return BufferedResponse.of(status_code=301, headers=[(b"location", error.location)])

    if isinstance(error, ConsulError):
        headers = (
            [(b"allow", error.allowed.encode())] if isinstance(error, MethodNotAllowed) else []
        )
        return BufferedResponse.of(error.message.encode(), error.status, PLAIN, headers)

    if isinstance(error, WaypostError):
        status = code_of(error, _STATUSES)
        headers = headers_of(error)
        phrase = _phrase_of(error, has_leader=has_leader)
        text = f"{phrase}: {error.message}" if phrase else error.message
        return BufferedResponse.of(text.encode(), status, PLAIN, headers)

    return BufferedResponse.of(
        b"Internal server error. See this node's log for details.", 500, PLAIN
    )
