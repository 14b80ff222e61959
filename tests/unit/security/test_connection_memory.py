"""The memory that a client's connections hold is limited on every listener."""

import asyncio
import socket
import ssl
import struct
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest

from tests.support.nodes import LocalServer, running_server
from tests.support.secured import allow, bearer, connected
from tests.support.waiting import wait_until
from waypost._base.net.host_port import split_host_port
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.commands import PutKey
from waypost._base.protocol.native.frames import encode_frame
from waypost._server.api.http_server import request_reader
from waypost._server.registry.auth import limits, unread
from waypost._server.registry.auth.limits import Limits
from waypost.model._limits import HEADER_FIELDS_MAX

pytestmark = pytest.mark.slow

GET = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n"
Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]
Send = Callable[..., Awaitable[Stream]]


@pytest.fixture
async def send() -> AsyncIterator[Send]:
    """Return a function that sends data on a new connection with a small receive buffer."""
    writers: list[asyncio.StreamWriter] = []

    async def send(address: str, data: bytes, tls: ssl.SSLContext | None = None) -> Stream:
        client = socket.socket()
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
        client.connect(split_host_port(address))
        name = None if tls is None else "localhost"
        reader, writer = await asyncio.open_connection(sock=client, ssl=tls, server_hostname=name)
        writers.append(writer)
        writer.write(data)
        return reader, writer

    yield send
    for writer in writers:
        writer.transport.abort()


async def first_line(streams: list[Stream]) -> bytes:
    """Return the first line that any of the connections receives, or b"" if one is closed."""
    tasks = [asyncio.create_task(reader.readline()) for reader, _ in streams]
    done, others = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in others:
        task.cancel()
    errors = [task.exception() for task in done]
    return b"" if any(errors) else done.pop().result()


@pytest.mark.parametrize(
    "request_bytes",
    [
        GET + b"a: b\r\n" * (HEADER_FIELDS_MAX + 1),
        GET + b"a: b\r\n" * (HEADER_FIELDS_MAX + 1) + b"\r\n",
        b"POST /api/v1/keys HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n"
        b"0\r\na: " + b"b" * 100_000,
    ],
    ids=["unfinished", "finished", "trailer"],
)
@pytest.mark.open_registry("A secured node answers a health probe before it checks the head.")
async def test_too_many_headers_get_431(send: Send, request_bytes: bytes) -> None:
    async with running_server() as server:
        assert b" 431 " in await first_line([await send(server.http_address, request_bytes)])


async def test_slow_head_gets_408(send: Send, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(request_reader, "HEAD_TIMEOUT_S", 0.01)
    async with running_server() as server:
        assert b" 408 " in await first_line([await send(server.http_address, GET)])


async def test_trailers_are_not_headers(server: LocalServer, send: Send) -> None:
    token = await allow(server, "pay", keys=("*",))
    head = b"POST /api/v1/keys HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n"
    key = b'{"key": "a", "value": "x", "revision": 0}'
    body = b"%x\r\n%b\r\n0\r\nAuthorization: Bearer %b\r\n\r\n" % (len(key), key, token.encode())

    assert b" 200 " not in await first_line([await send(server.http_address, head + body)])


@pytest.mark.parametrize(
    "request_bytes",
    [
        GET + b"a: " + b"b" * 30_000,
        b"POST /api/v1/keys HTTP/1.1\r\nHost: localhost\r\nContent-Length: 30001\r\n\r\n"
        + bytes(30_000),
        pytest.param(
            b"GET /v1/kv/a?index=1 HTTP/1.1\r\nHost: localhost\r\na: "
            + b"b" * 30_000
            + b"\r\n\r\n",
            marks=pytest.mark.needs("consul"),
        ),
    ],
    ids=["head", "body", "blocking query"],
)
@pytest.mark.open_registry("A secured node limits its clients by identity.")
async def test_http_requests_count_for_their_sender(
    send: Send, monkeypatch: pytest.MonkeyPatch, request_bytes: bytes
) -> None:
    monkeypatch.setattr(limits, "UNFINISHED_BYTES_MAX", 100_000)
    async with running_server() as server:
        await server.registry.write([PutKey("/a", b"")])
        streams = [await send(server.http_address, request_bytes) for _ in range(5)]

        assert b" 429 " in await first_line(streams)
        await server.request("/healthz")


async def test_slow_uploads_do_not_count_for_another_identity(
    server: LocalServer, send: Send, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "UNFINISHED_BYTES_MAX", 100_000)
    pay, orders = (
        await allow(server, "pay", keys=("*",)),
        await allow(server, "orders", keys=("*",)),
    )
    head = (
        b"POST /api/v1/keys HTTP/1.1\r\nAuthorization: Bearer %b\r\nContent-Length: 60001\r\n\r\n"
    )
    streams = [await send(server.http_address, head % pay.encode() + bytes(60_000)) for _ in "ab"]
    assert b" 429 " in await first_line(streams)

    key = {"key": "b", "value": "x" * 60_000, "revision": 0}
    await server.request("/api/v1/keys", method="POST", headers=bearer(orders), json=key)


async def test_unfinished_dns_queries_count_for_their_sender(
    send: Send, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "UNFINISHED_BYTES_MAX", 100_000)
    async with running_server(dns_port=0) as server:
        query = struct.pack("!H", 60_000) + bytes(59_999)
        streams = [await send(server.addresses["dns"], query) for _ in range(2)]

        assert await first_line(streams) == b""


@pytest.mark.parametrize("server_options", [{"https_port": 0}])
@pytest.mark.parametrize("protocol", ["http", "https", "native"])
async def test_stalled_readers_are_disconnected(
    server: LocalServer, send: Send, monkeypatch: pytest.MonkeyPatch, protocol: str
) -> None:
    token, connections = await allow(server, "big"), server.registry.connection_tracker.present
    async with connected(server, token) as peer:
        for number in range(12):
            await peer.register("big", str(number), tags=("x" * 60_000,))
    data = b"GET /api/v1/services/big?health=any HTTP/1.1\r\nAuthorization: Bearer %b\r\n\r\n"
    data, tls = data % token.encode() * 9, None
    if protocol == "native":
        data = encode_frame(wire.HELLO, 1, wire.encode(wire.Hello(1, token=token)))
        data += encode_frame(wire.RESOLVE, 2, wire.encode(wire.Resolve("big"))) * 9
    elif protocol == "https":
        tls = ssl.create_default_context()
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    for _ in range(3):
        await send(server.addresses[protocol], data, tls)
    await wait_until(
        lambda: sum(each._unread_usage is not None for each in connections) == 3,
        "all three connections have unread responses",
    )

    monkeypatch.setattr(unread, "STALLED_BYTES_MAX", 1)
    monkeypatch.setattr(unread, "STALLED_NS", 0)

    await wait_until(lambda: len(connections) == 1, "only one connection remains")


def test_shared_response_counts_once() -> None:
    class Transport(asyncio.WriteTransport):
        def abort(self) -> None:
            aborted.append(self)

    aborted: list[Transport] = []
    responses, size = unread.UnreadResponses(), unread.UNREAD_BYTES_MAX // 2
    for response in ("a", "a", "a", "b"):
        responses.add(Transport(), "pay", response, size, 0)
    assert not aborted

    responses.add(last := Transport(), "pay", "c", size, 0)
    assert aborted == [last]


@pytest.mark.parametrize("server_options", [{"limits": Limits(bytes=3_000)}])
async def test_watch_names_count_in_bytes(server: LocalServer) -> None:
    async with connected(server, await allow(server, "pay")) as peer:
        first = peer.request(wire.WATCH, wire.Watch("a" * 2_000))
        await peer.receive(wire.SNAPSHOT, first)

        fault = await peer.fault(peer.request(wire.WATCH, wire.Watch("b" * 2_000)))
        assert "--limit bytes=N" in fault.message
        peer.send_frame(wire.UNWATCH, first)
        await peer.receive(wire.SNAPSHOT, peer.request(wire.WATCH, wire.Watch("b" * 2_000)))


@pytest.mark.needs("consul")
async def test_locked_keys_are_limited_per_minute(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "LOCKED_BYTES_PER_MINUTE", 1_000)
    headers = bearer(await allow(server, "pay", keys=("*",)))
    session = await server.request("/v1/session/create", method="PUT", headers=headers)
    acquire = {"acquire": session.json()["ID"]}

    await server.request("/v1/kv/a", method="PUT", headers=headers, params=acquire)
    await server.request(
        f"/v1/kv/{'b' * 1_000}", 429, method="PUT", headers=headers, params=acquire
    )
