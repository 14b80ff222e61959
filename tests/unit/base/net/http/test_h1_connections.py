"""HTTP/1.1 connections keep framing, keep-alive and pipelining away from their streams."""

import asyncio
from typing import Any

import pytest

from tests.support.http_messages import (
    CHUNKED,
    LAST_CHUNK,
    OK,
    SWITCH,
    chunk,
    length,
    request,
    response,
)
from tests.support.streams import MemoryTransport, Recorder, request_head, response_head
from waypost._base.net.connection import BUFFER_BYTES, Connections
from waypost._base.net.http.h1_client import Http1Client
from waypost._base.net.http.h1_server import HEAD_S_MAX, Http1Server
from waypost._base.net.http.stream import CLOSED, Part

LENGTH_2 = b"Content-Length", b"2"


def connections(other_requests: int = 0) -> Connections:
    group = Connections()
    group.requests = other_requests
    return group


class Server(Http1Server):
    def __init__(self, data: bytes, other_requests: int = 0) -> None:
        super().__init__(connections(other_requests))
        self.requests: list[Recorder] = []
        self.wire = MemoryTransport(self)
        self.data_received(data)
        self.open_connections.run_batch()

    def accept(self, stream: Any) -> None:
        self.requests.append(Recorder(stream))

    def respond(self, *headers: tuple[bytes, bytes], is_last: bool = True) -> None:
        self.requests[-1].stream.send(Part(response_head(200, *headers), b"ok", is_last))


class Client(Http1Client):
    def __init__(self, part: Part[Any], other_requests: int = 0) -> None:
        super().__init__(connections(other_requests))
        self.wire, self.is_reusable = MemoryTransport(self), False
        self.response = Recorder(self.open_stream())
        self.response.stream.send(part)

    def on_reusable(self, response: Any) -> None:
        self.is_reusable = True


GET = Part(request_head(b"GET"), is_last=True)


@pytest.mark.parametrize(
    ("sent", "lines", "body", "is_closed"),
    [
        (request(), [CHUNKED], chunk(b"ok") + LAST_CHUNK, False),
        (request(b"HEAD /"), [], b"", False),
        (request(version=b"1.0"), [b"Connection: close"], b"ok", True),
    ],
    ids=["1.1", "HEAD", "1.0"],
)
async def test_server_frames_a_body_for_its_client(
    sent: bytes, lines: list[bytes], body: bytes, is_closed: bool
) -> None:
    (server := Server(sent)).respond()
    assert server.wire.output == response(b"200 Reason", *lines) + body
    assert server.wire.is_closed == is_closed


async def test_pipelined_request_waits_for_the_previous_response() -> None:
    server = Server(request(b"GET /1") + request(b"GET /2"))
    assert (len(server.requests), server.wire.is_paused) == (1, True)
    server.respond(LENGTH_2)
    await asyncio.sleep(0)
    assert [each.heads[0].target for each in server.requests] == [b"/1", b"/2"]
    assert not server.wire.is_paused


async def test_stream_that_has_ended_cannot_affect_the_next_one() -> None:
    (server := Server(request())).respond(LENGTH_2)
    old, output = server.requests[0].stream, server.wire.output
    server.data_received(request(b"POST /", length(2)))
    await asyncio.sleep(0)
    old.send(Part(None, b"late"))
    old.set_reading(False)
    old.abort()
    wire = server.wire
    assert (wire.output, wire.is_paused, wire.is_closed) == (output, False, False)


async def test_request_that_breaks_in_its_first_read_is_not_delivered() -> None:
    (received,) = Server(request(b"POST /", CHUNKED) + b"z\r\n").requests
    assert (received.parts, [each.kind for each in received.errors]) == ([], ["invalid"])


async def test_abort_after_an_early_response_discards_the_upload() -> None:
    (server := Server(request(b"POST /", length(9)))).respond(LENGTH_2)
    server.requests[0].stream.abort()
    server.data_received(b"more")
    assert (server.wire.has_eof, server.wire.is_closed, server.requests[0].body) == (
        True,
        False,
        b"",
    )


async def test_lost_client_ends_its_stream() -> None:
    (server := Server(request())).connection_lost(None)
    assert (server.requests[0].errors, server.open_connections.requests) == ([CLOSED], 0)


async def test_busy_server_delivers_and_writes_in_batches() -> None:
    (server := Server(request(b"PUT /", length(2)), other_requests=2)).data_received(b"hi")
    assert not server.requests[0].body
    await asyncio.sleep(0)
    assert server.requests[0].body == b"hi"
    server.respond(LENGTH_2)
    assert not server.wire.output
    await asyncio.sleep(0)
    assert server.wire.output.endswith(b"ok")


async def test_large_reads_cannot_pile_up_before_a_batch() -> None:
    server = Server(b"", other_requests=2)
    server.data_received(request(b"PUT /", length(1 << 30)) + bytes(BUFFER_BYTES))
    assert server.wire.is_paused
    await asyncio.sleep(0)
    server.data_received(bytes(BUFFER_BYTES))
    assert (len(server.requests[0].body), server.wire.is_paused) == (2 * BUFFER_BYTES, False)


async def test_request_that_waits_for_a_batch_is_not_idle() -> None:
    (server := Server(b"")).data_received(request())
    server.close_if_idle()
    assert not server.wire.is_closed


async def test_error_response_to_an_invalid_head_request_has_no_body() -> None:
    class Refusing(Server):
        def accept(self, stream: Any) -> None:
            super().accept(stream)
            self.requests[0].on_error = lambda _: self.respond(LENGTH_2)

    server = Refusing(request(b"HEAD /", CHUNKED, version=b"1.0"))
    assert server.wire.output.endswith(b"\r\n\r\n")


@pytest.mark.parametrize("other_requests", [0, 2])
@pytest.mark.parametrize(
    ("reply", "is_reusable"),
    [(OK, True), (OK + b"H", False), (response(b"204 OK", b"Connection: close"), False)],
    ids=["clean", "surplus", "close"],
)
async def test_client_is_reusable_only_after_a_clean_end(
    reply: bytes, is_reusable: bool, other_requests: int
) -> None:
    client = Client(GET, other_requests)
    await asyncio.sleep(0)
    client.data_received(reply)
    await asyncio.sleep(0)
    assert (client.response.is_complete, client.response.errors) == (True, [])
    assert (client.is_reusable, client.wire.is_closed) == (is_reusable, not is_reusable)


async def test_client_is_not_reusable_after_an_early_response() -> None:
    client = Client(Part(request_head(b"POST"), b"a"))
    client.data_received(OK)
    client.response.stream.send(Part(None, b"b", True))
    assert client.wire.output.endswith(chunk(b"a") + chunk(b"b") + LAST_CHUNK)
    assert (client.is_reusable, client.wire.is_closed) == (False, True)


@pytest.mark.parametrize("other_requests", [0, 2])
@pytest.mark.parametrize(("lines", "errors"), [([], []), ([length(9)], [CLOSED])])
async def test_close_ends_only_a_body_without_framing(
    lines: list[bytes], errors: list[Any], other_requests: int
) -> None:
    client = Client(GET, other_requests)
    client.data_received(response(b"200 OK", *lines) + b"part")
    client.eof_received()
    assert (client.response.body, client.response.errors) == (b"part", errors)
    assert client.response.is_complete == (not errors)


async def test_tunnel_gets_the_input_that_waits_for_a_batch() -> None:
    (offer := request_head(b"GET")).upgrade = b"echo"
    client = Client(Part(offer, is_last=True), other_requests=2)
    client.data_received(SWITCH)
    client.data_received(b"early")
    received = client.response
    ends: list[Any] = []
    received.on_part = lambda _: ends.append(received.stream.take_over())
    await asyncio.sleep(0)
    assert [each.input for each in ends] == [b"early"]


async def test_tunnel_learns_of_a_connection_that_was_lost_before_its_switch() -> None:
    (offer := request_head(b"GET")).upgrade = b"echo"
    client, ends = Client(Part(offer, is_last=True), other_requests=2), []
    client.response.on_part = lambda _: ends.append(client.response.stream.take_over())
    client.data_received(SWITCH)
    client.connection_lost(None)
    await asyncio.sleep(0)
    assert ([each.is_lost for each in ends], client.open_connections) == ([True], set())


@pytest.mark.parametrize(("sent", "is_late"), [(b"GET / HTTP/1.1\r\nA: ", True), (b"", False)])
async def test_head_must_arrive_in_time(sent: bytes, is_late: bool) -> None:
    server = Server(sent)
    for _ in range(HEAD_S_MAX + 1):
        assert not server.requests
        server.data_received(sent[:1])
        server.close_if_unused()
    assert (len(server.requests), server.wire.is_closed) == (is_late, is_late)
