"""Classifies the status of a gRPC call, for Python's channels and for the proxy."""

import re
from math import inf
from typing import Final

from waypost._client.balance.outcome import Outcome, outcome_of_grpc_code

# The trailer with which a server delays or forbids a retry (gRFC A6, "Pushback").
PUSHBACK: Final = "grpc-retry-pushback-ms"

# Details of the errors with which gRPC itself rejects a message, whichever instance is called.
_MESSAGE_ERRORS: Final = (
    "message larger than max",
    "message exceeds maximum size",  # Java
    "exceeds the maximum configured message size",  # .NET
    "Exception serializing request",
    "Invalid metadata",
)


def outcome_of_grpc_status(code: str, details: str, pushback: object) -> Outcome:
    """Classify a status by the name of its code. ``pushback`` is that trailer's value, or None."""
    if code == "OK":
        return "success"
    if any(message in details for message in _MESSAGE_ERRORS):
        return "client_error"
    if code == "CANCELLED":  # A server that is shutting down cancels its calls.
        return "failed_after_sending"
    if code == "UNAVAILABLE" and pushback is not None:
        return "overloaded"
    return outcome_of_grpc_code(code)


def retry_time_s(pushback: object, now_s: float) -> float | None:
    """Return the time from which a server allows a retry. It is infinite to forbid a retry."""
    if pushback is None:
        return None

    delay_ms = str(pushback)
    # By gRFC A6, a negative or malformed value means that the call must not be retried.
    if not re.fullmatch(r"[0-9]{1,15}", delay_ms):
        return inf
    return now_s + int(delay_ms) / 1_000
