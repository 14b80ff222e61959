"""Convert errors to problem documents (RFC 9457).

The REST API returns every error in this format, including errors for unknown paths. Programs should
match on ``code``, which is stable. ``type`` is the same code as a URN.
"""

from typing import Final

import msgspec
from msgspec import UNSET, UnsetType

from waypost._server.api.http_server.errors import headers_of, status_of
from waypost._server.api.http_server.responses import BufferedResponse
from waypost.errors import Invalid, Overloaded, Unavailable, WaypostError

PROBLEM_TYPE: Final = "application/problem+json"
_encode = msgspec.json.Encoder().encode


class Problem(msgspec.Struct, frozen=True, gc=False):
    """A problem document (RFC 9457) with Waypost's extension members."""

    type: str
    """The code as a URN."""
    title: str
    """The code in words."""
    status: int
    """The HTTP status."""
    detail: str
    """The problem and its fix."""
    code: str
    """The stable identifier of the error."""
    retryable: bool
    """True if the same request may be retried."""
    field: str | UnsetType = UNSET
    """The request field that is invalid."""
    retry_after: float | UnsetType = UNSET
    """The number of seconds to wait before retrying."""


class NotReady(Unavailable):
    """The node is not accepting writes, or the requested instance is not ready.

    Use another node until this one has a leader and a working disk, and has caught up. For an
    instance, the message gives the reason.
    """

    code = "not-ready"


def problem_of(error: Exception) -> Problem:
    """Convert an error to a ``Problem``, hiding the details of unexpected exceptions."""
    if not isinstance(error, WaypostError):
        detail = "An internal error occurred. See the server log for details."
        return _problem(500, "internal", detail, retryable=False)
    return _problem(
        status_of(error),
        error.code,
        error.message,
        retryable=error.retryable,
        field=error.field if isinstance(error, Invalid) and error.field else UNSET,
        retry_after=error.retry_after if isinstance(error, Overloaded) else UNSET,
    )


def error_response(error: Exception) -> BufferedResponse:
    problem = problem_of(error)
    return BufferedResponse.of(
        _encode(problem), problem.status, PROBLEM_TYPE.encode(), headers_of(error)
    )


def _problem(
    status: int,
    code: str,
    detail: str,
    *,
    retryable: bool,
    field: str | UnsetType = UNSET,
    retry_after: float | UnsetType = UNSET,
) -> Problem:
    return Problem(
        type=f"urn:waypost:error:{code}",
        title=code.replace("-", " ").capitalize(),
        status=status,
        detail=detail,
        code=code,
        retryable=retryable,
        field=field,
        retry_after=retry_after,
    )
