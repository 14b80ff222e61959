"""Reads and writes the timeouts and the statuses of gRPC and gRPC-Web, without I/O.

Sources: ``doc/PROTOCOL-HTTP2.md``, ``doc/PROTOCOL-WEB.md`` and ``doc/statuscodes.md`` in the gRPC
repository.
"""

import binascii
import re
import zlib
from collections.abc import Mapping
from math import ceil, inf
from typing import Final, NamedTuple
from urllib.parse import quote, unquote

from waypost._base.net.connection import BUFFER_BYTES
from waypost._base.net.http.stream import Head, Header, StreamError

CONTENT_TYPE: Final = b"application/grpc"  # The start of the content types of gRPC and gRPC-Web.
STATUS: Final = b"grpc-status"
OK_TRAILER: Final = STATUS, b"0"
TIMEOUT: Final = b"grpc-timeout"
CODES: Final = (
    "OK", "CANCELLED", "UNKNOWN", "INVALID_ARGUMENT", "DEADLINE_EXCEEDED", "NOT_FOUND",
    "ALREADY_EXISTS", "PERMISSION_DENIED", "RESOURCE_EXHAUSTED", "FAILED_PRECONDITION", "ABORTED",
    "OUT_OF_RANGE", "UNIMPLEMENTED", "INTERNAL", "UNAVAILABLE", "DATA_LOSS", "UNAUTHENTICATED",
)  # fmt: skip
_CODE_BY_NUMBER: Final = {b"%d" % number: name for number, name in enumerate(CODES)}
# The gRPC code for each error code of an HTTP/2 reset. All others mean "INTERNAL".
_CODE_BY_RESET: Final = {
    "CANCEL": "CANCELLED",
    "ENHANCE_YOUR_CALM": "RESOURCE_EXHAUSTED",
    "INADEQUATE_SECURITY": "PERMISSION_DENIED",
}

_UNITS_S: Final = {b"H": 3_600, b"M": 60, b"S": 1, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
_TIMEOUT_DIGITS: Final = 8

# The bytes that `grpc-message` may contain without percent-encoding.
_PRINTABLE: Final = bytes(range(0x20, 0x7F)).replace(b"%", b"")

# The size of a frame's prefix, which has one byte of flags and four bytes of length.
PREFIX_BYTES: Final = 5

TRAILERS_FLAG: Final = 0x80  # Marks the frame that ends a response of gRPC-Web.
_COMPRESSED_FLAG: Final = 0x01
# A piece of base64 up to the end of its padding, which can be decoded on its own.
_BASE64_RUN: Final = re.compile(rb"[^=]+=*")


class Status(NamedTuple):
    """The end of a call."""

    code: str  # The name of the code, such as "NOT_FOUND".
    message: str = ""
    trailers: Mapping[bytes, bytes] = {}


OK: Final = Status("OK")


def with_prefix(message: bytes) -> bytes:
    """Frame an uncompressed message. Its flags are 0, so the whole prefix is its length."""
    return len(message).to_bytes(PREFIX_BYTES) + message


def is_grpc(head: Head) -> bool:
    return head.by_name.get(b"content-type", b"").startswith(CONTENT_TYPE)


def is_web(head: Head) -> bool:
    return head.by_name.get(b"content-type", b"").startswith(b"application/grpc-web")


def status_in(fields: Mapping[bytes, bytes]) -> Status | None:
    """Return the status in some headers or trailers, whose names are lowercase."""
    if (number := fields.get(STATUS)) is None:
        return None
    if number == b"0":
        return OK
    message = unquote(fields.get(b"grpc-message", b""))
    return Status(_CODE_BY_NUMBER.get(number, "UNKNOWN"), message, fields)


def encode_status(code: str, message: str) -> list[Header]:
    text = quote(message, _PRINTABLE, errors="replace").encode()
    return [(STATUS, b"%d" % CODES.index(code)), (b"grpc-message", text)]


def code_of(error: StreamError) -> str:
    """Return the code that a client reports if its stream ends with this error."""
    if error.kind == "reset":
        return _CODE_BY_RESET.get(error.detail, "INTERNAL")
    if error.kind == "invalid":
        return "INTERNAL"
    if error.kind == "too large":
        return "RESOURCE_EXHAUSTED"
    return "UNAVAILABLE"


def timeout_of(request: Head) -> float:
    """Return the timeout in seconds, or infinity if it is missing or malformed."""
    value = request.by_name.get(TIMEOUT, b"")
    digits = value[:-1]
    unit_s = _UNITS_S.get(value[-1:])
    if unit_s and len(digits) <= _TIMEOUT_DIGITS and digits.isdigit():
        return int(digits) * unit_s
    return inf


def encode_timeout(seconds: float) -> bytes:
    """Return the value for a timeout that ``timeout_of`` has read, or for a shorter one."""
    for unit in (b"m", b"S", b"M", b"H"):
        count = max(ceil(seconds / _UNITS_S[unit]), 1)
        if count < 10**_TIMEOUT_DIGITS:
            return b"%d%s" % (count, unit)
    raise AssertionError("The timeout is longer than any that gRPC can express.")


def status_in_web_trailers(frame: bytes) -> Status | None:
    fields: dict[bytes, bytes] = {}
    for line in frame.splitlines():
        name, _, value = line.partition(b":")
        fields[name.lower()] = value.strip()
    return status_in(fields)


class LastFrame:
    """Finds the frame with the status, which ends a response of gRPC-Web or Connect.

    The body is a sequence of frames, each with a prefix that holds its flags and its length. The
    class skips the frames that carry messages, and keeps only the one that has ``flag`` set.
    """

    def __init__(self, response: Head, flag: int) -> None:
        self.content = b""  # The frame without its prefix. Stays empty if the body is unreadable.
        self._flag = flag  # The flag that marks the last frame.
        self._is_base64 = response.by_name[b"content-type"].startswith(b"application/grpc-web-text")
        # True once the last frame has been read, or if the body cannot be read.
        self._is_done = response.by_name.get(b"content-encoding", b"identity") != b"identity"

        # The incomplete group of base64 characters at the end of the data so far.
        self._partial_base64 = b""

        # The bytes so far of an incomplete prefix, or of the incomplete last frame.
        self._partial_frame: bytes = b""

        # The number of bytes of an ordinary frame that have yet to arrive and be skipped.
        self._bytes_to_skip = 0

    def read(self, data: bytes) -> None:
        """Scan the next part of the body, and set ``content`` once the last frame is complete."""
        if self._is_done:
            return

        if self._is_base64:
            data = self._decode_base64(data)
        data = self._partial_frame + data
        start = self._bytes_to_skip
        while start + PREFIX_BYTES <= len(data):
            flags = data[start]
            size = int.from_bytes(data[start + 1 : start + PREFIX_BYTES])
            end = start + PREFIX_BYTES + size
            if not flags & self._flag:
                start = end
                continue

            is_too_large = size > BUFFER_BYTES
            is_complete = end <= len(data)
            self._is_done = is_too_large or is_complete
            if is_complete and not is_too_large:
                content = data[end - size : end]
                self.content = _inflated(content) if flags & _COMPRESSED_FLAG else content
            break

        # ``start`` lies beyond the data if a skipped frame continues in the next part.
        self._partial_frame = data[start:]
        self._bytes_to_skip = max(start - len(data), 0)

    def _decode_base64(self, data: bytes) -> bytes:
        """Decode the complete groups of base64. A server may pad each of its writes."""
        text = self._partial_base64 + data
        end = len(text) - len(text) % 4
        self._partial_base64 = text[end:]
        try:
            return b"".join(map(binascii.a2b_base64, _BASE64_RUN.findall(text, 0, end)))
        except binascii.Error:
            self._is_done = True
            return b""


def _inflated(data: bytes) -> bytes:
    """Decompress gzip or deflate, which every implementation has. Return b"" for anything else."""
    try:
        # Adding 32 makes zlib detect the format from the header.
        return zlib.decompressobj(zlib.MAX_WBITS | 32).decompress(data, BUFFER_BYTES)
    except zlib.error:
        return b""
