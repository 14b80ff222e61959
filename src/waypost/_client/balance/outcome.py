"""The outcomes of a call, which all client adapters and the server's load meter share."""

from typing import Final, Literal

from waypost._base.protocol.reports.statuses import FAILURES, status_of_http

Outcome = Literal[
    "success", "client_error", "overloaded", "failed_before_sending", "failed_after_sending"
]
"""How one attempt of a call ended. An attempt lasts until the end of its response body.

- ``success``: The instance did the work. Only this outcome is a latency sample.
- ``client_error``: The request was at fault, so the outcome says nothing about the instance.
- ``overloaded``: The instance rejected the request because it has no capacity.
- ``failed_before_sending``: The instance received nothing, so any call may be retried.
- ``failed_after_sending``: The instance failed, and may have acted on the request.
"""

RATE_LIMITS: Final = frozenset(("429", "RESOURCE_EXHAUSTED"))
_OVERLOADED: Final = RATE_LIMITS | {"503"}


def outcome_of_status(status: int) -> Outcome:
    """Classify a complete HTTP response.

    Args:
        status: The HTTP status code.

    Returns:
        The outcome. Status 429 and every 5xx status count against the instance.
    """
    return "success" if status < 400 else outcome_of_error(status_of_http(status))


def outcome_of_grpc_code(name: str) -> Outcome:
    """Classify the status of a gRPC call that reached an instance.

    Args:
        name: The name of the status code, such as "NOT_FOUND".

    Returns:
        The outcome.
    """
    return "success" if name == "OK" else outcome_of_error(name)


def outcome_of_error(status: str) -> Outcome:
    """Classify one of ``STATUSES``, for an attempt that has reached its instance."""
    if status in _OVERLOADED:
        return "overloaded"
    return "failed_after_sending" if status in FAILURES else "client_error"
