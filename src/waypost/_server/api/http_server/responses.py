"""The types of HTTP responses, and the encoding of their heads.

Response header names are capitalized as Go's HTTP server does it, for example ``X-Consul-Index``,
because some scripts match them case-sensitively.
"""

import functools
import time
from collections.abc import Iterable, Mapping
from email.utils import formatdate
from http import HTTPStatus
from typing import Final

import msgspec

Header = tuple[bytes, bytes]
Headers = list[Header]
TEXT: Final = b"text/plain; charset=utf-8"

# A header's value is cut off at this size. Only a value that repeats part of the request can be so
# long. nginx treats a node as failed, for all of its clients, if the head of a response exceeds 4
# KB.
ECHOED_BYTES_MAX: Final = 1_024

_CONTROL_BYTES: Final = bytes([*range(0x20), 0x7F])
_CONTROLS_TO_SPACES: Final = bytes.maketrans(_CONTROL_BYTES, b" " * len(_CONTROL_BYTES))
_STATUS_PHRASES: Final = {status.value: status.phrase.encode() for status in HTTPStatus}


class BufferedResponse(msgspec.Struct, frozen=True, gc=False):
    """A response whose whole body is in memory."""

    status_code: int
    headers: Headers
    body: bytes

    @staticmethod
    def of(
        body: bytes = b"",
        status_code: int = 200,
        content_type: bytes = b"",
        headers: Iterable[Header] = (),
    ) -> BufferedResponse:
        """Create a response, adding Content-Type to ``headers``."""
        if content_type:
            return BufferedResponse(status_code, [*headers, (b"content-type", content_type)], body)
        return BufferedResponse(status_code, [*headers], body)


def encode_headers(headers: Mapping[str, str]) -> Headers:
    return [(name.encode(), value.encode("latin-1", "replace")) for name, value in headers.items()]


@functools.lru_cache(256)  # The result is cached, because many responses have identical headers.
def framed_head(
    status: int,
    handler_headers: tuple[Header, ...],
    length: int | None,
    method: str,
    http_version: str,
    keeps_alive: bool,
    second: int,
) -> tuple[bytes, bool, bool]:
    """Add the framing headers and the date, and encode a response head.

    ``length`` is the size of the body, or None if it is unknown. ``second`` is the Unix time.

    Returns:
        The head, whether the connection stays open, and whether the body is chunked.
    """
    headers = list(handler_headers)
    is_chunked = False
    has_length = any(name == b"content-length" for name, _ in headers)
    may_have_body = status >= 200 and status not in (204, 304)
    if may_have_body and not has_length:
        if length is not None:
            headers.append((b"content-length", b"%d" % length))
        elif http_version == "1.1":
            is_chunked = method != "HEAD"
            headers.append((b"transfer-encoding", b"chunked"))
        else:
            keeps_alive = False  # Without chunks, only closing the connection marks the body's end.

    if (b"connection", b"close") in headers:
        keeps_alive = False
    elif not keeps_alive:
        headers.append((b"connection", b"close"))
    elif http_version == "1.0":
        headers.append((b"connection", b"keep-alive"))

    return _encode_head(status, headers) + _date(second), keeps_alive, is_chunked


class _Names(dict[bytes, bytes]):
    """A cache that maps lowercase header names to their capitalized wire form."""

    def __missing__(self, name: bytes) -> bytes:
        written = name.title() + b": "
        self[name] = written
        return written


_names: Final = _Names()


@functools.lru_cache(1)
def _date(second: int) -> bytes:
    """Return the Date header, and the blank line that ends the head."""
    return b"Date: " + formatdate(second, usegmt=True).encode() + b"\r\n\r\n"


def head_of(status: int, headers: Iterable[Header]) -> bytes:
    """Encode a response head with the given headers and the current date."""
    return _encode_head(status, headers) + _date(int(time.time()))


def _encode_head(status: int, headers: Iterable[Header]) -> bytes:
    """Encode the status line and headers, without the Date header and the final blank line."""
    lines = [b"HTTP/1.1 %d %b" % (status, _STATUS_PHRASES.get(status, b""))]
    # A value may repeat the request, and must not have control characters (RFC 9110, section 5.5).
    for name, value in headers:
        safe_value = value[:ECHOED_BYTES_MAX].translate(_CONTROLS_TO_SPACES)
        lines.append(_names[name] + safe_value)
    return b"\r\n".join([*lines, b""])
