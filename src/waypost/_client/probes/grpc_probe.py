"""The gRPC health check, which makes one call to ``grpc.health.v1.Health/Check``.

A single unary call needs only a small part of HTTP/2 (RFC 9113). The request always has the same
structure, and only the message is read from the response. HPACK is not decoded, so a response
without a message is a failure regardless of its trailers.

The proxy's ``h2_client`` does not suit a probe. It makes each probe about 40% more expensive, and
every node would load nghttp2, which takes almost 1 MB. It also has no limit on the number of
frames, and lets nghttp2 refuse responses that a probe accepts.

Sources: https://github.com/grpc/grpc/blob/master/doc/health-checking.md and PROTOCOL-HTTP2.md in
the same directory.
"""

from typing import Final

from waypost._base.net import protobuf
from waypost._base.net.http.grpc import PREFIX_BYTES, with_prefix
from waypost._base.net.http.stream import HTTP2_PREFACE
from waypost._base.protocol.health_checks import Check, CheckStatus
from waypost._client.probes.probe_result import ProbeResult

ALPN: Final = "h2"

# The maximum size of a frame or message. The limit bounds memory use, and is well above HTTP/2's
# default maximum frame size of 16 KiB.
FRAME_BYTES_MAX: Final = 64 * 1024

# The maximum number of frames to read per probe. A normal response has only a few frames. The limit
# protects against a server that never stops sending frames.
FRAMES_MAX: Final = 64

# The length (3 bytes), the type, the flags and the stream (4 bytes) of an HTTP/2 frame.
_FRAME_HEAD_BYTES: Final = 9

_STATUS_FIELD: Final = 0x08  # The protobuf tag of the status in a response, omitted for status 0.

# Frame types
_DATA = 0
_HEADERS = 1
_RST_STREAM = 3
_SETTINGS = 4
_GOAWAY = 7

# Frame flags
_END_STREAM = 1
_END_HEADERS = 4
_PADDED = 8

_STREAM: Final = 1
_SERVING: Final = 1
_STATUS_NAMES: Final = {0: "UNKNOWN", 1: "SERVING", 2: "NOT_SERVING", 3: "SERVICE_UNKNOWN"}


def request_of(check: Check) -> bytes:
    """Encode the HTTP/2 preface, the settings and the health check call."""
    authority, _, service = check.target.partition("/")
    # The bytes before each value refer to HPACK's static table (RFC 7541, appendix A).
    headers = (
        b"\x83",  # :method POST
        b"\x87" if check.tls else b"\x86",  # :scheme
        b"\x04" + _hpack_string("/grpc.health.v1.Health/Check"),  # :path
        b"\x01" + _hpack_string(check.tls_server_name or authority),  # :authority
        b"\x0f\x10" + _hpack_string("application/grpc"),  # content-type
        b"\x00" + _hpack_string("te") + _hpack_string("trailers"),
    )
    data = with_prefix(protobuf.octets(1, service.encode()))

    # Two settings of six bytes each: ENABLE_PUSH (2) and HEADER_TABLE_SIZE (1), both set to 0.
    no_push_no_table = b"\x00\x02\x00\x00\x00\x00\x00\x01\x00\x00\x00\x00"
    return (
        HTTP2_PREFACE
        + _frame(_SETTINGS, flags=0, stream=0, payload=no_push_no_table)
        + _frame(_HEADERS, _END_HEADERS, _STREAM, b"".join(headers))
        + _frame(_DATA, _END_STREAM, _STREAM, data)
    )


class GrpcResponseReader:
    """Reads HTTP/2 frames until they decide the result of the probe."""

    def __init__(self, check: Check) -> None:
        self._check = check
        self._buffer = b""
        self._frames = 0
        self._message = b""

    def feed(self, data: bytes) -> ProbeResult | None:
        self._buffer += data
        is_first_head = not self._frames and len(self._buffer) >= _FRAME_HEAD_BYTES
        if is_first_head and self._buffer[3] != _SETTINGS:
            return self._failure("The response is not HTTP/2.")

        while len(self._buffer) >= _FRAME_HEAD_BYTES:
            size = int.from_bytes(self._buffer[:3])
            if size > FRAME_BYTES_MAX or self._frames >= FRAMES_MAX:
                return self._failure("The response has too many frames or an oversized frame.")
            end = _FRAME_HEAD_BYTES + size
            if len(self._buffer) < end:
                return None

            kind = self._buffer[3]
            flags = self._buffer[4]
            stream = int.from_bytes(self._buffer[5:9]) & 0x7FFF_FFFF
            payload = self._buffer[_FRAME_HEAD_BYTES:end]
            self._buffer = self._buffer[end:]
            self._frames += 1

            result = self._handle_frame(kind, flags, stream, payload)
            if result is not None:
                return result
        return None

    def end(self) -> ProbeResult:
        return self._failure("The connection was closed without a response.")

    def _handle_frame(
        self, kind: int, flags: int, stream: int, payload: bytes
    ) -> ProbeResult | None:
        if kind == _GOAWAY:
            code = int.from_bytes(payload[4:8])
            return self._failure(f"The server sent GOAWAY with error {code}.")
        if stream != _STREAM:
            return None
        if kind == _RST_STREAM:
            code = int.from_bytes(payload[:4])
            return self._failure(f"The server sent RST_STREAM with error {code}.")

        if kind == _DATA:
            if flags & _PADDED and payload:
                padding = payload[0]
                payload = payload[1 : len(payload) - padding]

            if (result := self._add_to_message(payload)) is not None:
                return result

        if kind in (_DATA, _HEADERS) and flags & _END_STREAM:
            return self._failure(
                "The call ended without a result. The server has rejected it, has no health "
                "service or does not recognize the service name."
            )
        return None

    def _add_to_message(self, data: bytes) -> ProbeResult | None:
        """Collect the response message, and return the result once it is complete."""
        self._message += data
        if len(self._message) < PREFIX_BYTES:
            return None

        is_compressed = self._message[0] != 0
        size = int.from_bytes(self._message[1:PREFIX_BYTES])
        if is_compressed or size > FRAME_BYTES_MAX:
            return self._failure("The response message is compressed or too long.")

        body = self._message[PREFIX_BYTES:]
        return self._result_of_message(body[:size]) if len(body) >= size else None

    def _result_of_message(self, message: bytes) -> ProbeResult:
        has_status = len(message) >= 2 and message[0] == _STATUS_FIELD
        number = message[1] if has_status else 0
        status_name = _STATUS_NAMES.get(number, str(number))
        status: CheckStatus = "passing" if number == _SERVING else "critical"
        return ProbeResult(
            status, f"gRPC check {self._check.target}: {status_name}", is_answered=True
        )

    def _failure(self, why: str) -> ProbeResult:
        return ProbeResult("critical", f"gRPC check {self._check.target}: {why}")


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3) + bytes((kind, flags)) + stream.to_bytes(4) + payload


def _hpack_string(text: str) -> bytes:
    """Encode an HPACK string literal without Huffman coding (RFC 7541, section 5.2)."""
    raw = text.encode()
    if len(raw) < 127:
        return bytes((len(raw),)) + raw
    # HPACK encodes a length of 127 or more as 0x7f followed by the remainder, which has the same
    # format as a protobuf varint.
    return b"\x7f" + protobuf.varint(len(raw) - 127) + raw
