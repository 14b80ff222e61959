"""A cached head is always the head that the parser would have produced."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from waypost._server.api.http_server.repeated import RepeatedRequests
from waypost._server.api.http_server.request import RequestHead
from waypost._server.api.http_server.request_reader import RequestParser
from waypost._server.api.http_server.validation import check_head

HEADERS = b"Host: a\r\nAuthorization: Bearer t\r\nContent-Length: 2\r\n\r\n"
PUT = b"PUT /a HTTP/1.1\r\n" + HEADERS


class Parsed:
    def __init__(self, data: bytes) -> None:
        self.heads: list[RequestHead] = []
        self.body, self.ended = b"", 0
        RequestParser(self).feed(data)

    def head_received(self, head: RequestHead) -> None:
        self.heads.append(head)

    def body_received(self, body: bytes) -> None:
        self.body += body

    def message_ended(self) -> None:
        self.ended += 1


def cache_after(data: bytes) -> RepeatedRequests:
    cache = RepeatedRequests()
    cache.keep(data, Parsed(data).heads[0])
    return cache


def test_known_headers_serve_another_path_and_body() -> None:
    found = cache_after(PUT + b"{}").find(b"POST /b/c?d=e HTTP/1.1\r\n" + HEADERS + b"[]")

    assert found is not None
    head, body = found
    assert (head.method, head.path, head.query_string, body) == ("POST", "/b/c", b"d=e", b"[]")
    assert head.headers["authorization"] == "Bearer t"


@pytest.mark.parametrize("data", [PUT, PUT + b"{", PUT + b"{}x", PUT + b"{}" + PUT + b"{}"])
def test_anything_but_one_whole_request_goes_to_the_parser(data: bytes) -> None:
    assert cache_after(PUT + b"{}").find(data) is None


def test_unfinished_head_goes_to_the_parser() -> None:
    request = b"GET /a HTTP/1.1\r\nHost: a\r\n\r\n"
    cache = cache_after(request)

    assert cache.find(request) is not None
    assert all(cache.find(request[:size]) is None for size in range(len(request)))


@pytest.mark.parametrize(
    "first",
    [
        b"PUT /a HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n",
        b"PUT /a HTTP/1.0\r\nHost: a\r\n\r\n",
        b"PUT /a HTTP/1.1\r\n" + b"a:b\r\n" * 150 + b"\r\n",
    ],
    ids=["chunked", "another version", "too many headers"],
)
def test_unusual_headers_are_not_reused(first: bytes) -> None:
    second = b"PUT /b HTTP/1.1\r\n" + first.partition(b"\r\n")[2]

    assert cache_after(first).find(second) is None


@pytest.mark.slow
@given(
    st.sampled_from([b"GET", b"PUT", b"POST", b"DELETE", b"HEAD", b"put"]),
    st.text("/a.~:@-%?#&= \t\r\né", max_size=8).map(str.encode),
    st.sampled_from([b"HTTP/1.1", b"HTTP/1.0", b"HTTP/1.1 "]),
    st.binary(min_size=2, max_size=2),
)
def test_cache_agrees_with_the_parser(
    method: bytes, url: bytes, version: bytes, body: bytes
) -> None:
    data = b"%b /%b %b\r\n%b%b" % (method, url, version, HEADERS, body)

    if (found := cache_after(PUT + b"{}").find(data)) is not None:
        head, parsed = replace(found[0], is_ordinary=False), Parsed(data)
        assert (parsed.heads, parsed.body, parsed.ended) == ([head], found[1], 1)
        check_head(head)
