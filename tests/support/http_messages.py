"""Builds the bytes of HTTP/1.1 messages."""

CHUNKED = b"Transfer-Encoding: chunked"
UPGRADE = b"Connection: Upgrade", b"Upgrade: echo"


def request(start: bytes = b"GET /", *lines: bytes, version: bytes = b"1.1") -> bytes:
    return b"\r\n".join((b"%s HTTP/%s" % (start, version), b"Host: localhost", *lines, b"\r\n"))


def response(start: bytes = b"200 OK", *lines: bytes, version: bytes = b"1.1") -> bytes:
    return b"\r\n".join((b"HTTP/%s %s" % (version, start), *lines, b"\r\n"))


def length(size: int) -> bytes:
    return b"Content-Length: %d" % size


def chunk(data: bytes) -> bytes:
    return b"%x\r\n%s\r\n" % (len(data), data)


OK = response(b"200 OK", length(2)) + b"ok"
LAST_CHUNK = chunk(b"")
SWITCH = response(b"101 Switching Protocols", *UPGRADE)
AMBIGUOUS = (
    (length(5), CHUNKED),
    (CHUNKED, length(5)),
    (length(5), length(4)),
    (b"Content-Length: 5, 4",),
    (b"Content-Length: +5",),
    (b"Content-Length:",),
    (b"Content-Length : 5",),
    (length(1 << 64),),
    (CHUNKED, CHUNKED),
    (b"Transfer-Encoding: gzip, chunked",),
    (b"Transfer-Encoding: chunked, gzip",),
    (b"Transfer-Encoding: identity",),
    (b"Transfer-Encoding:", length(5)),
    (b"X-Folded: a", b" " + CHUNKED),
    (b"X-Line-Feed: a\n" + CHUNKED,),
)
"""Header lines from which two parsers could derive different bodies (RFC 9112, section 6.3)."""
