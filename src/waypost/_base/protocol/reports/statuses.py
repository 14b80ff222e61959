"""The labels that say why an attempt did not succeed, and which of them are failures.

The set is closed, so a report cannot grow a node's memory with labels of its own.

Sources: RFC 9110 (status codes), RFC 6585 (429), gRPC's ``doc/statuscodes.md``, and IANA's
WebSocket Close Code Number Registry.
"""

from typing import Final

CONNECT: Final = "connect"  # The consumer could not connect.
RESET: Final = "reset"  # The connection broke before the response was complete.
TIMEOUT: Final = "timeout"  # The response did not arrive in time.
CANCELED: Final = "canceled"  # The caller stopped waiting, for example with `asyncio.timeout`.
# The provider's handler raised an exception, or the code in a consumer's `with` block did.
EXCEPTION: Final = "exception"
UNKNOWN: Final = "unknown"  # The reporter does not say why the attempt failed.
# The call found no instance. Only figures use this label, because the call had no attempt.
NO_INSTANCE: Final = "no_instance"

# The response was a redirect. That is a success, which reports count but do not list by status.
REDIRECT: Final = "redirect"

# A browser's redirects did not end. Only a page load fails with this label.
REDIRECT_LOOP: Final = "redirect_loop"
_NOT_MODIFIED: Final = 304  # The only 3xx status that does not send the client elsewhere.

# The statuses that count against an instance. The console's figures.js repeats them. A node refuses
# a report whose failing routes have any other status, so an older node would refuse a new one.
FAILURES: Final = frozenset((
    CONNECT, RESET, TIMEOUT, CANCELED, EXCEPTION, UNKNOWN, REDIRECT_LOOP,
    "429", *map(str, range(500, 600)),
    "DATA_LOSS", "DEADLINE_EXCEEDED", "INTERNAL", "RESOURCE_EXHAUSTED", "UNAVAILABLE", "UNKNOWN",
))  # fmt: skip

# All statuses. Those that are not failures are client errors.
STATUSES: Final = FAILURES | {
    *map(str, range(400, 500)),
    "ABORTED", "ALREADY_EXISTS", "CANCELLED", "FAILED_PRECONDITION", "INVALID_ARGUMENT",
    "NOT_FOUND", "OUT_OF_RANGE", "PERMISSION_DENIED", "UNAUTHENTICATED", "UNIMPLEMENTED",
}  # fmt: skip

_CLOSE_STATUSES: Final = {
    **dict.fromkeys((1000, 1001, 1005, 1012), ""),  # normal, going away, no code, restart
    1006: RESET,
    1011: EXCEPTION,
    1013: "503",
    1014: "502",
}


def status_of_close(code: int) -> str:
    """Return the status for the code with which an instance closes a WebSocket.

    The remaining standard codes blame the client, and an application's own codes may do so too.
    """
    return _CLOSE_STATUSES.get(code, "400")


def status_of_http(code: int) -> str:
    """Return the status for an HTTP response: "" or ``REDIRECT``, or else one of ``STATUSES``."""
    if code < 300 or code == _NOT_MODIFIED:
        return ""
    if code < 400:
        return REDIRECT
    return str(code) if code < 600 else UNKNOWN
