"""HTTP/1.1 messages are read in the same way under any split, and unclear ones are rejected."""

from typing import Any

import pytest

from tests.support.http_messages import (
    AMBIGUOUS,
    CHUNKED,
    LAST_CHUNK,
    OK,
    SWITCH,
    UPGRADE,
    chunk,
    length,
    request,
    response,
)
from tests.support.streams import Parts, request_head, response_head
from waypost._base.net.http.h1_codec import encode_chunk, encode_request, encode_response
from waypost._base.net.http.h1_parsers import RequestReader, ResponseReader
from waypost._base.net.http.stream import FIELDS_MAX, HEAD_BYTES_MAX, Part

in_any_split = pytest.mark.parametrize("size", [1, 7, 1 << 16])


def read(reader: Any, data: bytes, size: int = 1 << 16) -> Parts:
    message = Parts()
    for start in range(0, len(data), size):
        message.parts += reader.read(data[start : start + size])
    return message


def reader_for(*methods: bytes, is_lenient: bool = False) -> ResponseReader:
    reader = ResponseReader(is_lenient=is_lenient)
    for method in methods:
        reader.expect(method)
    return reader


@in_any_split
def test_request_keeps_only_its_end_to_end_headers(size: int) -> None:
    lines = b"Connection: X-One", b"x-one: 1", b"TE: trailers", b"Cookie: a ", b"cookie: b", CHUNKED
    data = request(b"POST /a?b", *lines) + chunk(b"hi") + b"0\r\nHost: other\r\nX-Sum: 1\r\n\r\n"

    message = read(RequestReader(), data, size)

    (head,) = message.heads
    assert (head.method, head.target, head.authority) == (b"POST", b"/a?b", b"localhost")
    assert head.headers == [(b"Cookie", b"a"), (b"cookie", b"b")]
    assert head.by_name == {b"cookie": b"a,b", b"x-one": b"1"}
    assert (head.has_body, head.accepts_trailers) == (True, True)
    assert (message.body, message.parts[-1].trailers) == (b"hi", [(b"X-Sum", b"1")])


def test_short_message_is_one_part() -> None:
    (part,) = reader_for(b"GET").read(OK)
    assert (part.head and part.head.status, part.data, part.is_last) == (200, b"ok", True)


@pytest.mark.parametrize(("version", "authority"), [(b"1.0", None), (b"1.1", b"")])
def test_only_http_1_0_may_omit_the_host(version: bytes, authority: bytes | None) -> None:
    (head,) = read(RequestReader(), b"GET / HTTP/%s\r\n\r\n" % version).heads
    assert head.authority == authority


def test_ambiguous_message_has_no_part() -> None:
    for lines in AMBIGUOUS:
        for reader, head in (
            (RequestReader(), request(b"POST /", *lines)),
            (RequestReader(), request(b"POST /", *lines, *UPGRADE)),
            (reader_for(b"POST"), response(b"200 OK", *lines)),
        ):
            assert not read(reader, head + LAST_CHUNK + request()).parts, head
            assert reader.error, head
            assert not reader.read(request()), head


def test_head_is_limited_but_a_body_is_not() -> None:
    body = b"x" * 2 * HEAD_BYTES_MAX
    for reader, start in (RequestReader(), request), (reader_for(b"GET", b"GET"), response):
        first = b"PUT /" if start is request else b"200 OK"
        assert read(reader, start(first, length(len(body))) + body).is_complete
        assert not read(reader, start(first, b"X-Long: " + body)).parts
        assert "1 MiB" in reader.error


def test_input_after_an_offer_waits_for_the_response() -> None:
    reader = RequestReader()
    (offer,) = read(reader, request(b"GET /", *UPGRADE) + request(b"GET /next")).heads
    assert (offer.upgrade, reader.unparsed) == (b"echo", request(b"GET /next"))
    assert [each.head and each.head.target for each in reader.decline_upgrade()] == [b"/next"]


@in_any_split
def test_pipelined_responses_follow_their_requests(size: int) -> None:
    chunked = response(b"404 No", CHUNKED) + chunk(b"no") + LAST_CHUNK
    data = response(b"103 Hint") + OK + chunked + response(b"204 None")

    message = read(reader := reader_for(b"GET", b"GET", b"GET"), data, size)

    heads = [(each.status, each.framing) for each in message.heads]
    assert heads == [(103, "none"), (200, "length"), (404, "chunks"), (204, "none")]
    assert sum(each.is_last for each in message.parts) == 3
    assert (message.body, reader.error) == (b"okno", "")


def test_response_without_a_request_is_an_error() -> None:
    message = read(reader := reader_for(b"GET"), OK + OK)
    assert (len(message.heads), message.is_complete, bool(reader.error)) == (1, True, True)


def test_response_to_head_ends_with_its_head() -> None:
    message = read(reader_for(b"HEAD"), OK)
    assert (message.body, message.is_complete, message.heads[0].keeps_alive) == (b"", True, False)


@in_any_split
def test_forbidden_body_is_not_part_of_the_next_response(size: int) -> None:
    forbidden = response(b"200 OK", length(3)) + b"bad"
    message = read(reader_for(b"HEAD", b"GET"), forbidden + OK, size)
    assert (len(message.heads), message.body) == (2, b"ok")


def test_chunks_of_one_read_are_one_part_that_waits_for_no_other() -> None:
    reader = reader_for(b"GET")
    reader.read(response(b"200 OK", CHUNKED))

    assert reader.read(chunk(b"ab") * 100) == [Part(None, b"ab" * 100)]
    assert reader.read(chunk(b"c")) == [Part(None, b"c")]


@in_any_split
def test_input_after_a_switch_is_the_body(size: int) -> None:
    (reader := ResponseReader()).expect(b"GET", offers_upgrade=True)
    message = read(reader, SWITCH + OK, size)
    assert ([each.upgrade for each in message.heads], message.body) == ([b"echo"], OK)


def test_switch_without_an_offer_is_an_error() -> None:
    assert not (reader := reader_for(b"GET")).read(SWITCH)
    assert "offer" in reader.error


@pytest.mark.parametrize(
    "data", [b"HTTP/1.0 200 OK\n\n", response(b"200 OK", length(1), length(2))]
)
def test_only_a_lenient_reader_returns_a_faulty_head(data: bytes) -> None:
    assert [each.status for each in read(reader_for(b"GET", is_lenient=True), data).heads] == [200]
    assert not read(reader_for(b"GET"), data).heads


def test_writers_add_the_headers_of_the_connection() -> None:
    head = encode_request(request_head(b"PUT", (b"A", b"1")), "chunks")
    assert head == request(b"PUT /", b"A: 1", CHUNKED)
    head = encode_response(response_head(200, (b"A", b"1")), "close", b"close")
    assert head == response(b"200 Reason", b"A: 1", b"Connection: close")
    assert encode_chunk(Part(None, b"")) == b""
    assert encode_chunk(Part(None, b"hi", True, [(b"A", b"1")])) == b"2\r\nhi\r\n0\r\nA: 1\r\n\r\n"


@pytest.mark.parametrize("name", [b"TE", b"X-Other"])
def test_number_of_headers_is_limited(name: bytes) -> None:
    lines = [name + b": a"] * (FIELDS_MAX - 1)
    assert read(reader := RequestReader(), request(b"GET /", *lines) * 2).is_complete
    assert not reader.error
    assert not read(reader := RequestReader(), request(b"GET /", *lines, b"A: b")).parts
    assert "more than 1,024 headers" in reader.error


def test_repeated_headers_are_joined_in_their_order() -> None:
    lines = b"A: 1", b"TE: gzip", b"a: 2", b"TE: trailers", b"A: 3"
    (head,) = read(RequestReader(), request(b"GET /", *lines)).heads
    assert (head.by_name, head.accepts_trailers) == ({b"a": b"1,2,3"}, True)
