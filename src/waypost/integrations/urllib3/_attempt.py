"""The information that a balanced call and its urllib3 connection exchange.

urllib3 stands between the two, and passes on no extra arguments. The call therefore puts the
settings of each attempt into ``current_attempt``, where the connection reads them. In the other
direction, the connection marks the errors after which the request was certainly not sent.
"""

from contextvars import ContextVar
from math import inf
from typing import Final

import msgspec

from waypost._balance.endpoint import TrackedEndpoint


class Attempt(msgspec.Struct, frozen=True):
    """The settings for sending a request to one instance."""

    call_id: int = 0
    """Identifies the call in ``mark_unsent`` and ``is_unsent``."""
    connect_s: float = inf
    """The time limit for opening the connection.

    urllib3's connect timeout cannot carry this short limit, because urllib3 also applies that
    timeout while it sends the request body.
    """
    target: str = ""
    """The value of the header that tells the server which instance the request is meant for."""
    endpoint_for_age_check: TrackedEndpoint | None = None
    """The instance that is being called if the call avoids long-idle connections, or else None."""
    is_limited: bool = False
    """Whether the attempt has its own time limit, which ends with the response headers."""
    body_timeout_s: float | None = None
    """The caller's own read timeout, which applies again after the headers."""


current_attempt: Final = ContextVar("waypost_attempt", default=Attempt())  # noqa: B039 (frozen)
_UNSENT: Final = "waypost_unsent_by"
"""The attribute of an exception in which ``mark_unsent`` stores the id of the call."""


def mark_unsent(error: Exception, call_id: int) -> None:
    """Record that no application has seen the request of the call that raised an error."""
    setattr(error, _UNSENT, call_id)


def is_unsent(error: object, call_id: int) -> bool:
    """Return True if the error occurred while the call was connecting.

    The type of the error does not show this. urllib3 raises the same types for a failed TLS
    handshake as for a failed response, and a request body can raise the error of another call.
    """
    if not isinstance(error, BaseException):
        return False
    if getattr(error, _UNSENT, None) == call_id:
        return True
    return any(is_unsent(inner, call_id) for inner in (error.__cause__, *error.args))
