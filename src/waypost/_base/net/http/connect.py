"""Reads the timeout and the final status of a call in the Connect protocol, without I/O.

Source: the protocol reference at connectrpc.com. A unary call needs only the timeout, because its
errors have an HTTP status.
"""

from math import inf
from typing import Final

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._base.net.http.grpc import CODES, OK, Status
from waypost._base.net.http.stream import Head

CONTENT_TYPE: Final = b"application/connect+"  # The start of the content types of streams.
TIMEOUT: Final = b"connect-timeout-ms"
END_FLAG: Final = 0x02  # Marks the frame that ends a response.


class _Error(msgspec.Struct):
    code: str = ""
    message: str = ""


class _End(msgspec.Struct):
    error: _Error | None = None


def is_stream(head: Head) -> bool:
    return head.by_name.get(b"content-type", b"").startswith(CONTENT_TYPE)


def timeout_of(request: Head) -> float:
    """Return the timeout in seconds, or infinity if it is missing or malformed."""
    value = request.by_name.get(TIMEOUT, b"")
    return int(value) / 1000 if value.isdigit() and len(value) <= 10 else inf


def status_in(end: bytes) -> Status | None:
    """Return the status in the last frame of a stream, or None if that is not valid."""
    try:
        error = msgspec.json.decode(end, type=_End).error
    except UNDECODABLE:
        return None
    if error is None:
        return OK
    code = error.code.upper().replace("CANCELED", "CANCELLED")
    is_error_code = code in CODES and code != "OK"
    return Status(code if is_error_code else "UNKNOWN", error.message)
