"""The timeouts and statuses of gRPC and gRPC-Web."""

from base64 import b64encode
from math import inf

import pytest

from tests.support.streams import request_head, response_head
from waypost._base.net.http import grpc

TRAILERS = b"Grpc-Status: 14\r\ngrpc-message:no%20room\r\n"
MESSAGE = b"\x00\x00\x00\x00\x07\x80\x00\x00\x00\x01ab"
"""A frame whose content looks like the start of trailers."""


def frame(flags: int, content: bytes) -> bytes:
    return bytes((flags,)) + len(content).to_bytes(4) + content


@pytest.mark.parametrize(
    ("value", "seconds"),
    [(b"2H", 7_200), (b"250m", 0.25), (b"0n", 0), (b"", inf), (b"1s", inf), (b"123456789S", inf)],
)
def test_timeout_has_up_to_eight_digits_and_a_unit(value: bytes, seconds: float) -> None:
    assert grpc.timeout_of(request_head(b"POST", (grpc.TIMEOUT, value))) == seconds


@pytest.mark.parametrize(
    ("seconds", "value"),
    [(-1, b"1m"), (0.2491, b"250m"), (10**5, b"100000S"), (3_600 * (10**8 - 1), b"99999999H")],
)
def test_written_timeout_is_rounded_up(seconds: float, value: bytes) -> None:
    assert grpc.encode_timeout(seconds) == value


def test_message_of_a_status_survives_its_encoding() -> None:
    fields = dict(grpc.encode_status("NOT_FOUND", "100% of\ncafé"))
    assert fields == {b"grpc-status": b"5", b"grpc-message": b"100%25 of%0Acaf%C3%A9"}
    assert grpc.status_in(fields) == ("NOT_FOUND", "100% of\ncafé", fields)


@pytest.mark.parametrize("number", [b"17", b"", b"x"])
def test_undefined_code_is_unknown(number: bytes) -> None:
    assert (grpc.status_in({grpc.STATUS: number}) or grpc.OK).code == "UNKNOWN"


@pytest.mark.parametrize("size", [1, 3, 7, 1_000])
@pytest.mark.parametrize("is_text", [False, True])
def test_web_trailers_are_found_however_the_body_is_split(size: int, is_text: bool) -> None:
    frames = MESSAGE, frame(0, b""), frame(0x80, TRAILERS)
    body = b"".join(map(b64encode, frames) if is_text else frames)
    kind = b"application/grpc-web-text" if is_text else b"application/grpc-web+proto"
    trailers = grpc.LastFrame(response_head(200, (b"Content-Type", kind)), grpc.TRAILERS_FLAG)
    for start in range(0, len(body), size):
        trailers.read(body[start : start + size])
    assert (grpc.status_in_web_trailers(trailers.content) or grpc.OK)[:2] == (
        "UNAVAILABLE",
        "no room",
    )


@pytest.mark.parametrize(
    ("kind", "encoding", "body"),
    [
        (b"", b"gzip", frame(0x80, TRAILERS)),
        (b"", b"identity", frame(0x81, TRAILERS)),
        (b"", b"identity", frame(0x80, TRAILERS * 10_000)),
        (b"-text", b"identity", b"A==="),
    ],
    ids=["compressed body", "unknown compression", "too large", "invalid base64"],
)
def test_unreadable_web_trailers_stay_empty(kind: bytes, encoding: bytes, body: bytes) -> None:
    headers = (b"Content-Type", b"application/grpc-web" + kind), (b"Content-Encoding", encoding)
    (trailers := grpc.LastFrame(response_head(200, *headers), grpc.TRAILERS_FLAG)).read(body)
    assert not trailers.content
