"""The heads of HTTP/1.1 messages (RFC 9112), and the functions that encode messages as bytes.

The parsers drop the headers that describe the connection, such as ``Transfer-Encoding``, and the
encoders frame each body themselves. A peer therefore cannot disagree with a proxy about where a
forwarded message ends.
"""

from typing import Final, Literal

from waypost._base.net.http.stream import Head, Part, Request, Response

_CHUNKED: Final = b"Transfer-Encoding: chunked"

# Turns a name and a value into a header line. It is faster than a Python function.
join_header: Final = b": ".join

# How the end of a body is marked (RFC 9112, section 6.3).
Framing = Literal["none", "length", "chunks", "close"]


class Http1Request(Request, gc=False):
    is_http_10: bool = False
    keeps_alive: bool = False


class Http1Response(Response, gc=False):
    framing: Framing = "none"
    keeps_alive: bool = False


def encode_request(request: Request, framing: Framing) -> bytes:
    """Return the head of a request."""
    start = b"%s %s HTTP/1.1\r\nHost: %s" % (
        request.method,
        request.target,
        request.authority or b"",
    )
    lines = [start, *map(join_header, request.headers)]
    if framing == "chunks":
        lines.append(_CHUNKED)
    if request.upgrade:
        lines += b"Connection: Upgrade", b"Upgrade: " + request.upgrade
    elif request.accepts_trailers:
        lines += b"Connection: TE", b"TE: trailers"
    lines.append(b"\r\n")
    return b"\r\n".join(lines)


def encode_response(response: Response, framing: Framing = "none", option: bytes = b"") -> bytes:
    """Return the head of a response. ``option`` is the value of its ``Connection`` header."""
    start = b"HTTP/1.1 %d %s" % (response.status, response.reason)
    lines = [start, *map(join_header, response.headers)]
    if framing == "chunks":
        lines.append(_CHUNKED)
    if response.upgrade:
        lines += b"Connection: Upgrade", b"Upgrade: " + response.upgrade
    elif option:
        lines.append(b"Connection: " + option)
    lines.append(b"\r\n")
    return b"\r\n".join(lines)


def encode_chunk(part: Part[Head]) -> bytes:
    """Return the data of a part in the chunked coding. A last part also ends the body."""
    lines = [b"%x" % len(part.data), part.data] if part.data else []
    if part.is_last:
        lines += b"0", *map(join_header, part.trailers), b""
    lines.append(b"")
    return b"\r\n".join(lines)  # This copies the data only once.


def has_no_body(method: bytes, status: int) -> bool:
    """Return True if a final response ends with its head, whatever its headers announce."""
    return method == b"HEAD" or status in (204, 304)
