"""The outcomes of a call, which all client adapters and the server's load meter share.

Sources: RFC 9110 (status codes), RFC 6585 (429), and gRPC's ``doc/statuscodes.md``.
"""

from typing import Final, Literal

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

_BY_STATUS: Final[dict[int, Outcome]] = {
    429: "overloaded",
    500: "failed_after_sending",
    502: "failed_after_sending",
    503: "overloaded",
    504: "failed_after_sending",
}
_BY_GRPC_CODE: Final[dict[str, Outcome]] = {
    "OK": "success",
    "RESOURCE_EXHAUSTED": "overloaded",
    "UNAVAILABLE": "failed_after_sending",
    "INTERNAL": "failed_after_sending",
    "UNKNOWN": "failed_after_sending",
    "DATA_LOSS": "failed_after_sending",
    "DEADLINE_EXCEEDED": "failed_after_sending",
}


def outcome_of_status(status: int) -> Outcome:
    """Classify a complete HTTP response.

    Args:
        status: The HTTP status code.

    Returns:
        The outcome. A status such as 501, which every instance would return for the same request,
        is a client error.
    """
    return "success" if status < 400 else _BY_STATUS.get(status, "client_error")


def outcome_of_grpc_code(name: str) -> Outcome:
    """Classify the status of a gRPC call that reached an instance.

    Args:
        name: The name of the status code, such as "NOT_FOUND".

    Returns:
        The outcome.
    """
    return _BY_GRPC_CODE.get(name, "client_error")
