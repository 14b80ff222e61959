"""HTTP/2 connections provide streams, with an in-memory peer."""

import asyncio
import errno
from typing import Any
from unittest.mock import AsyncMock, Mock

import hpack
import ngh2
import pytest
from ngh2 import ErrorCode, Setting

from tests.support.http2 import Http2Peer, exchange, request_fields
from tests.support.streams import Recorder, request_head, response_head
from waypost._base.net.connection import Connections
from waypost._base.net.http import h2_connection
from waypost._base.net.http.h2_client import (
    LATE_PROBE_AFTER_S,
    PROBE_AFTER_S,
    PROBE_TIMEOUT_S,
    Http2Client,
)
from waypost._base.net.http.h2_connection import STREAMS_WITHIN_BUDGET, WINDOW_BYTES
from waypost._base.net.http.h2_server import Http2Server
from waypost._base.net.http.stream import CLOSED, REFUSED, Part, ServerStream, StreamError

OK = [(b":status", b"200")]
UNUSED_S = 60


class Server(Http2Server):
    def __init__(self) -> None:
        super().__init__(Connections())
        self.requests: list[Recorder] = []

    def accept(self, stream: ServerStream) -> None:
        self.requests.append(Recorder(stream))


async def served() -> tuple[Server, Http2Peer]:
    client = Http2Peer(server := Server())
    await exchange(client)
    return server, client


def new_client(connect_again: Any = None) -> Http2Client:
    return Http2Client(
        Connections(), b"http", UNUSED_S, connect_again or AsyncMock(side_effect=OSError)
    )


async def connected(
    settings: dict[Setting, int] | None = None, window: int = 1 << 30
) -> tuple[Http2Client, Http2Peer]:
    server = Http2Peer(client := new_client(), settings, window)
    await exchange(server)
    return client, server


def send(client: Http2Client, data: bytes = b"", *, is_last: bool = True) -> Recorder:
    response = Recorder(client.open_stream())
    response.stream.send(Part(request_head(b"POST", (b"X-Name", b"a")), data, is_last))
    return response


async def test_request_arrives_without_the_fields_of_its_connection() -> None:
    server, client = await served()
    kept = [(b"cookie", b"a=1"), ngh2.NeverIndexedHeader(b"key", b"k"), (b"cookie", b"b=2")]
    dropped = (b"te", b"trailers"), (b"host", b"other"), (b"proxy-authorization", b"x")
    client.http2.send_data(
        number := client.http2.send_request(request_fields(*dropped, *kept)), b"a"
    )
    client.http2.send_trailers(number, [(b"sum", b"1")])
    await exchange(client)

    (part,) = server.requests[0].parts
    assert part.head is not None
    assert (part.head.method, part.head.authority) == (b"POST", b"localhost")
    assert (part.head.headers, part.head.accepts_trailers) == (kept, True)
    assert part.head.by_name == {b"cookie": b"a=1,b=2", b"key": b"k"}
    assert isinstance(part.head.headers[1], ngh2.NeverIndexedHeader)
    assert (part.data, part.is_last, list(part.trailers)) == (b"a", True, [(b"sum", b"1")])


@pytest.mark.parametrize(("method", "body"), [(b"GET", b"ok"), (b"HEAD", b"")])
async def test_only_a_response_to_head_has_no_body(method: bytes, body: bytes) -> None:
    server, client = await served()
    client.http2.send_request(request_fields(method=method), end_stream=True)
    await exchange(client)
    server.requests[0].stream.send(Part(response_head(103)))
    server.requests[0].stream.send(Part(response_head(200), b"ok", True))
    await exchange(client)
    assert len(client.received(ngh2.InformationalResponseReceived)) == 1
    assert (client.body(1), client.received(ngh2.StreamClosed)[0].error_code) == (body, 0)
    assert not server.streams


async def test_request_that_is_canceled_at_once_is_not_delivered() -> None:
    server, client = await served()
    client.http2.send_request(request_fields(), end_stream=True)
    frames = client.http2.data_to_send()
    client.http2.reset_stream(1)
    server.data_received(frames + client.http2.data_to_send())
    await exchange(client)
    assert (server.requests[0].parts, server.requests[0].errors) == ([], [CLOSED])
    assert not client.received(ngh2.StreamReset)


async def test_paused_stream_holds_one_window_and_blocks_no_other() -> None:
    server, client = await served()
    first, second = (client.http2.send_request(request_fields()) for _ in range(2))
    await exchange(client)
    paused, flowing = server.requests
    paused.stream.set_reading(False)
    for number in first, second:
        client.http2.send_data(number, bytes(4 * WINDOW_BYTES), end_stream=True)
    await exchange(client)
    assert (len(paused.body), flowing.is_complete) == (WINDOW_BYTES, True)

    paused.stream.set_reading(True)
    await exchange(client)
    assert (len(paused.body), paused.is_complete) == (4 * WINDOW_BYTES, True)


@pytest.mark.parametrize("cause", ["window", "socket"])
async def test_stream_is_full_until_its_peer_reads(cause: str) -> None:
    size = 2 * WINDOW_BYTES
    client, server = await connected(
        {Setting.INITIAL_WINDOW_SIZE: size if cause == "socket" else 1}
    )
    if cause == "socket":
        client.pause_writing()
    response = send(client, bytes(size), is_last=False)
    await exchange(server)
    assert (response.stream.is_full, response.writable_count) == (True, 0)

    if cause == "socket":
        client.resume_writing()
    else:
        server.http2.set_local_window_size(size, stream_id=1)
    await exchange(server)
    assert (response.stream.is_full, response.writable_count) == (False, 1)
    assert len(server.body(1)) == size


async def test_stream_stays_full_while_its_socket_accepts_only_a_little() -> None:
    client, server = await connected({Setting.INITIAL_WINDOW_SIZE: 1 << 30})
    server.wire.write = lambda _: client.pause_writing()
    response = send(client, bytes(10 * WINDOW_BYTES), is_last=False)
    for _ in range(3):
        await exchange(server)
        client.resume_writing()
    assert (response.stream.is_full, response.writable_count) == (True, 0)


async def test_abort_waits_for_the_window_of_a_complete_response() -> None:
    server, client = await served()
    client.http2.send_request(request_fields())
    await exchange(client)
    server.requests[0].stream.send(Part(response_head(200), bytes(WINDOW_BYTES), True))
    server.requests[0].stream.abort()
    await exchange(client)
    assert not client.received(ngh2.StreamReset)
    client.http2.set_local_window_size(WINDOW_BYTES, stream_id=1)
    await exchange(client)
    assert (len(client.body(1)), len(client.received(ngh2.StreamReset))) == (WINDOW_BYTES, 1)


@pytest.mark.parametrize("is_last", [True, False])
async def test_abort_keeps_a_complete_response(is_last: bool) -> None:
    server, client = await served()
    client.http2.send_data(client.http2.send_request(request_fields()), bytes(4 * WINDOW_BYTES))
    await exchange(client)
    server.requests[0].stream.send(Part(response_head(200), b"ok", is_last))
    server.requests[0].stream.abort()
    await exchange(client)
    resets = [each.error_code for each in client.received(ngh2.StreamReset)]
    assert (client.body(1), resets) == (
        (b"ok", [ErrorCode.NO_ERROR]) if is_last else (b"", [ErrorCode.INTERNAL_ERROR])
    )


async def test_stop_waits_for_open_streams() -> None:
    server, client = await served()
    client.http2.send_request(request_fields(), end_stream=True)
    await exchange(client)
    server.close_if_idle()
    await exchange(client)
    assert client.received(ngh2.GoAwayReceived)
    assert (server.awaits_response, client.wire.is_closed) == (True, False)

    server.requests[0].stream.send(Part(response_head(200), b"ok", True))
    await exchange(client)
    assert (client.body(1), client.wire.is_closed) == (b"ok", True)


async def test_too_many_headers_end_the_connection() -> None:
    server, client = await served()
    client.http2.send_request(request_fields(*[(b"a", b"")] * 2_000))
    await exchange(client)
    assert server.error is not None
    assert (server.error.kind, client.wire.is_closed, server.requests) == ("broken", True, [])


@pytest.mark.parametrize("are_open", [True, False])
async def test_headers_of_open_streams_share_a_limit(
    monkeypatch: pytest.MonkeyPatch, are_open: bool
) -> None:
    monkeypatch.setattr(h2_connection, "_HEADER_BUDGET_BYTES", 2_500)
    server, client = await served()
    for _ in range(STREAMS_WITHIN_BUDGET):
        client.http2.send_request(request_fields())
    for _ in range(3):
        client.http2.send_request(request_fields((b"a", b"x" * 1_000)))
        await exchange(client)
        if client.wire.is_closed:
            break
        if not are_open:
            server.requests[-1].stream.abort()
    assert client.wire.is_closed == are_open


async def test_lone_ping_is_acknowledged() -> None:
    _, client = await served()
    client.http2.ping()
    await exchange(client)
    await asyncio.sleep(2 * h2_connection._PING_ACK_S)
    await exchange(client)
    assert len(client.received(ngh2.PingAcknowledged)) == 1


async def test_response_arrives_with_interim_heads_and_trailers() -> None:
    client, server = await connected()
    response = send(client, b"a")
    await exchange(server)
    server.http2.send_informational_response(1, [(b":status", b"100")])
    server.http2.send_response(1, OK)
    server.http2.send_data(1, b"ok")
    server.http2.send_trailers(1, [(b"sum", b"1")])
    await exchange(server)

    assert (server.fields(1)[b"x-name"], server.body(1)) == (b"a", b"a")
    assert ([each.status for each in response.heads], response.body) == ([100, 200], b"ok")
    assert list(response.parts[-1].trailers) == [(b"sum", b"1")]
    assert (response.errors, client.streams) == ([], {})


@pytest.mark.parametrize(
    ("code", "error"),
    [
        (ErrorCode.REFUSED_STREAM, REFUSED),
        (ErrorCode.CANCEL, StreamError("reset", "CANCEL")),
        (ErrorCode.NO_ERROR, StreamError("reset", "NO_ERROR")),
        (99, StreamError("reset", "INTERNAL_ERROR")),
    ],
)
async def test_reset_ends_only_its_stream(code: int, error: StreamError) -> None:
    client, server = await connected()
    first, second = send(client), send(client)
    await exchange(server)
    server.http2.reset_stream(1, code)
    await exchange(server)
    assert (first.errors, second.errors, client.is_usable) == ([error], [], True)


async def test_goaway_refuses_the_streams_beyond_its_last_id() -> None:
    client, server = await connected()
    accepted, beyond = send(client), send(client)
    await exchange(server)
    server.http2.send_goaway(last_stream_id=1)
    client.data_received(server.http2.data_to_send())
    unwritten = send(client)
    await exchange(server)
    assert (accepted.errors, beyond.errors, unwritten.errors) == ([], [REFUSED], [REFUSED])
    assert not client.is_usable

    server.http2.send_response(1, OK, end_stream=True)
    await exchange(server)
    assert (accepted.is_complete, server.wire.is_closed) == (True, True)


async def test_response_that_precedes_the_end_of_its_connection_arrives() -> None:
    client, server = await connected()
    complete, broken = send(client), send(client)
    await exchange(server)
    server.http2.send_response(1, OK, end_stream=True)
    client.data_received(server.http2.data_to_send())
    client.connection_lost(None)
    assert (complete.is_complete, complete.errors, broken.errors) == (True, [], [CLOSED])


async def test_body_that_is_shorter_than_its_length_is_invalid() -> None:
    client, server = await connected()
    response = send(client)
    await exchange(server)
    server.http2.send_response(1, [*OK, (b"content-length", b"3")])
    server.http2.send_data(1, b"ok", end_stream=True)
    await exchange(server)
    assert (response.is_complete, [each.kind for each in response.errors]) == (False, ["invalid"])


async def test_server_without_http2_never_becomes_ready() -> None:
    server = Http2Peer(client := new_client())
    client.data_received(b"HTTP/1.1 400 Bad Request\r\n\r\n")
    await exchange(server)
    with pytest.raises(OSError, match="sent something else") as caught:
        client.ready.result()
    assert caught.value.errno == errno.EPROTO


@pytest.mark.parametrize("has_response", [True, False])
@pytest.mark.parametrize("is_alive", [True, False])
async def test_silent_server_is_probed_without_pings(is_alive: bool, has_response: bool) -> None:
    client, server = await connected()
    response = send(client)
    await exchange(server)
    if has_response:
        server.http2.send_response(1, OK)
        await exchange(server)
    for _ in range((PROBE_AFTER_S if has_response else LATE_PROBE_AFTER_S) + PROBE_TIMEOUT_S):
        assert not server.wire.is_closed
        client.close_if_unused()
        await (exchange(server) if is_alive else asyncio.sleep(0))
    await exchange(server)
    assert [each.kind for each in response.errors] == ([] if is_alive else ["silent"])
    assert not server.received(ngh2.PingReceived)


@pytest.mark.parametrize("is_frozen", [False, True])
async def test_quiet_stream_costs_one_probe_while_the_server_accepts(is_frozen: bool) -> None:
    """Tomcat 10.1 ends a connection after about ten SETTINGS frames without a request."""
    server = Http2Peer(client := new_client(connect_again := AsyncMock(return_value=Mock())))
    response = send(client)
    await exchange(server)
    server.http2.send_response(1, OK)
    for _ in range(10 * LATE_PROBE_AFTER_S):
        await exchange(server)
        client.close_if_unused()
    assert len(server.received(ngh2.SettingsReceived)) == 2  # The first one opens the connection.

    connect_again.side_effect = TimeoutError if is_frozen else None
    for _ in range(LATE_PROBE_AFTER_S + PROBE_TIMEOUT_S):
        client.close_if_unused()
        await asyncio.sleep(0)
    await exchange(server)
    assert [each.kind for each in response.errors] == (["silent"] if is_frozen else [])


async def test_closed_client_can_still_be_swept() -> None:
    client, _ = await connected()
    client.close_if_idle()
    client.close_if_unused()


async def test_request_beyond_the_announced_limit_is_not_sent() -> None:
    client, server = await connected({Setting.MAX_HEADER_LIST_SIZE: 8_192})
    large, small = Recorder(client.open_stream()), send(client)
    large.stream.send(Part(request_head(b"GET", (b"a", b"x" * 9_000)), b"", True))
    await exchange(server)
    assert (large.errors, small.errors) == ([StreamError("too large", "8192 bytes")], [])
    assert len(server.received(ngh2.RequestReceived)) == 1


@pytest.mark.parametrize("step", [7, 16_393, 1 << 20])
@pytest.mark.parametrize("name", [b"other", b"grpc-message"])
async def test_header_beyond_64_kib_affects_only_its_stream(name: bytes, step: int) -> None:
    client, server = await connected()
    first, second = send(client), send(client)
    await exchange(server)
    # Both blocks refer to the dynamic table, which the long field empties.
    encoder, frames = hpack.Encoder(), b""
    for number, value in (1, b"x" * 70_000), (3, b"x"):
        block = encoder.encode(
            [*OK, (b"kept", b"1"), (name, value), (b"kept", b"1")], huffman=False
        )
        starts = range(0, len(block), 16_384)
        for start in starts:
            kind, flags = (9, 0) if start else (1, 1)
            flags |= 4 if start == starts[-1] else 0
            fragment = block[start : start + 16_384]
            frames += (
                len(fragment).to_bytes(3) + bytes((kind, flags)) + number.to_bytes(4) + fragment
            )
    for start in range(0, len(frames), step):
        client.data_received(frames[start : start + step])
    await asyncio.sleep(0)
    assert second.heads[0].by_name == {b"kept": b"1,1", name: b"x"}
    if name == b"other":
        assert first.errors == [StreamError("invalid", "a header exceeds 64 KiB")]
    else:
        assert b"has shortened this text" in first.heads[0].by_name[name]


async def test_patient_client_waits_for_a_silent_server() -> None:
    client, server = await connected()
    client.open_connections.keeps_connections = True
    response = send(client)
    for _ in range(2 * (LATE_PROBE_AFTER_S + PROBE_TIMEOUT_S)):
        client.close_if_unused()
    await exchange(server)
    assert not response.errors


@pytest.mark.parametrize("has_response", [False, True])
async def test_client_sends_the_last_frame_while_a_request_waits(has_response: bool) -> None:
    client, server = await connected()
    send(client), send(client)
    await exchange(server)
    for number in (1, 3) if has_response else (1,):
        server.http2.send_response(number, OK)
    await exchange(server)
    client.close_if_unused()
    for _ in range(10):
        server.http2.send_data(1, b"x")
        await exchange(server)
    updates = [each for each in server.received(ngh2.WindowUpdated) if each.stream_id]
    assert len(updates) == (0 if has_response else 4)  # Each stream allows two.


async def test_connection_whose_window_is_used_up_has_no_room() -> None:
    client, server = await connected({Setting.INITIAL_WINDOW_SIZE: 1 << 20}, window=1 << 16)
    send(client, bytes(1 << 16))
    await exchange(server)
    assert (client.is_usable, client.has_room) == (True, False)


async def test_unused_connection_closes() -> None:
    client, server = await connected()
    for _ in range(UNUSED_S + 1):
        assert client.is_usable
        client.close_if_unused()
    await exchange(server)
    assert (server.wire.is_closed, len(server.received(ngh2.GoAwayReceived))) == (True, 1)


async def test_timed_out_connection_does_not_look_closed_by_its_server() -> None:
    client, server = await connected()
    response = send(client)
    await exchange(server)
    client.connection_lost(TimeoutError())
    assert [each.kind for each in response.errors] == ["unreachable"]
