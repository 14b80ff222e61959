"""A stream counts once, and is an error if it breaks early. The servers and clients are real."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from time import monotonic_ns

import aiohttp
import httpx2
import pytest
from aiohttp import web
from hypothesis import given
from hypothesis import strategies as st
from websockets.frames import Close, Frame, Opcode

import waypost
from tests.support.grpc_replicas import grpc_replicas, grpc_streams
from tests.support.provider_reports import provider_reports
from tests.support.waiting import wait_until
from tests.unit.integrations.outcome_recorder import AttemptCounter
from waypost._base.protocol.reports import tally
from waypost._base.protocol.reports.attempt_keys import UNTIMED
from waypost._client.calls.open_body import Frames

pytestmark = pytest.mark.slow

CLIENTS = ("aiohttp", "httpx2", "httpx2-blocking")
STATUSES = {"1000": "", "1001": "", "1012": "", "1011": "exception", "1013": "503", "4000": "400"}


async def serve_websocket(request: web.Request) -> web.WebSocketResponse:
    """Wait for a message, and then end the WebSocket as the message says."""
    socket = web.WebSocketResponse(autoping=request.path != "/no-pong")
    await socket.prepare(request)
    async for message in socket:
        if message.type is aiohttp.WSMsgType.TEXT:
            await socket.send_bytes(b"\x88\x02\x03\xf3" * 10_000)  # These are no close frames.
            if message.data == "drop":
                assert request.transport is not None
                request.transport.close()
            elif message.data.isdecimal():
                await socket.close(code=int(message.data))
    return socket


@asynccontextmanager
async def websocket_server(registry: str = "") -> AsyncIterator[waypost.Balancer]:
    app = web.Application()
    app.router.add_get("/{path:.*}", serve_websocket)
    if registry:
        waypost.aiohttp.registered(app, "orders", registry=registry, drain=0, linger=0)
    await (runner := web.AppRunner(app)).setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        yield waypost.Balancer(registry or f"static:orders=127.0.0.1:{runner.addresses[0][1]}")
    finally:
        await runner.cleanup()


def aiohttp_session(balancer: waypost.Balancer) -> aiohttp.ClientSession:
    return aiohttp.ClientSession(middlewares=[waypost.aiohttp.balanced(balancer)])


async def converse(client: str, balancer: waypost.Balancer, ending: str) -> None:
    """Send ``ending`` and read until the end. For "leave", close with an error code instead."""

    def blocking() -> None:
        http = httpx2.Client(transport=waypost.httpx2.Transport(balancer))
        with http, http.websocket("ws://orders/") as socket, suppress(Exception):
            socket.send_text(ending)
            socket.receive_bytes()
            socket.close(1011) if ending == "leave" else socket.receive_bytes()

    if client == "httpx2-blocking":
        await asyncio.to_thread(blocking)
    elif client == "httpx2":
        http = httpx2.AsyncClient(transport=waypost.httpx2.AsyncTransport(balancer))
        async with http, http.websocket("ws://orders/") as socket:
            with suppress(Exception):
                await socket.send_text(ending)
                await socket.receive_bytes()
                await (socket.close(1011) if ending == "leave" else socket.receive_bytes())
    else:
        async with aiohttp_session(balancer) as session, session.ws_connect("ws://orders/") as ws:
            await ws.send_str(ending)
            await ws.receive()
            await (ws.close(code=1011) if ending == "leave" else ws.receive())


@pytest.mark.parametrize("client", CLIENTS)
async def test_consumer_counts_a_websocket_by_its_ending(client: str) -> None:
    """aiohttp 3.14's ``close_code`` cannot be used, because ``receive`` sets 1000 for a drop."""
    if client.startswith("httpx2") and not hasattr(httpx2.Client, "websocket"):
        pytest.skip("This version of httpx2 has no WebSocket client.")
    async with websocket_server() as balancer:
        for ending, status in (STATUSES | {"drop": "reset", "leave": ""}).items():
            counter = AttemptCounter.of(balancer)
            await converse(client, balancer, ending)

            failed = int(status not in ("", "400"))
            await counter.expect(timed=1 - failed, failed=failed)
            assert counter.statuses == [status] * bool(status), ending
            assert counter.answered_and_failed == (1 - failed, failed)
            assert not counter.tally.streams


async def test_websocket_without_a_pong_has_timed_out() -> None:
    async with websocket_server() as balancer, aiohttp_session(balancer) as session:
        counter = AttemptCounter.of(balancer)
        async with session.ws_connect("ws://orders/no-pong", heartbeat=0.02) as socket:
            await socket.receive()
        assert counter.statuses == ["timeout"]


async def test_closing_the_session_is_no_error() -> None:
    async with websocket_server() as balancer:
        counter = AttemptCounter.of(balancer)
        async with aiohttp_session(balancer) as session:
            socket = await session.ws_connect("ws://orders/")
        await socket.receive()
        await counter.expect(timed=1)


async def test_aiohttp_server_counts_a_websocket_by_its_own_close_code() -> None:
    async with provider_reports() as reports, websocket_server(reports.address) as balancer:
        await reports.wait_registered()
        for ending, status in (STATUSES | {"leave": ""}).items():
            await converse("aiohttp", balancer, ending)

            counts = await reports.take()
            assert (counts.requests, counts.statuses) == (1, {status: 1} if status else {})


async def test_both_sides_report_a_websocket_that_is_still_open(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(tally, "SERVED_S", 0.1)  # Several reports precede that age.
    async with provider_reports() as reports, websocket_server(reports.address) as balancer:
        await reports.wait_registered()
        store = reports.server.features.traffic.store

        def called() -> float:
            return sum(
                sums.requests for *_, source, sums in store.own_counts() if source == "python"
            )

        async with aiohttp_session(balancer) as session, session.ws_connect("ws://orders/"):
            assert (await reports.take()).errors == 0
            await wait_until(called, "the consumer has reported the stream")


@pytest.mark.parametrize("kind", ["blocking", "aio"])
@pytest.mark.parametrize("code", ["UNAVAILABLE", "CANCELLED"])
async def test_grpc_stream_that_the_server_breaks_is_an_error(kind: str, code: str) -> None:
    async with grpc_replicas(code) as servers:
        counter = AttemptCounter.of(balancer := servers.balancer())
        async with grpc_streams(kind, balancer) as (start, read):
            stream = await start()
            with suppress(Exception, asyncio.CancelledError):
                while await read(stream):
                    pass
            await counter.expect(timed=0, failed=1)


@pytest.mark.parametrize("kind", ["blocking", "aio"])
async def test_open_grpc_stream_counts_once(kind: str) -> None:
    async with grpc_replicas("hangs") as servers:
        counter = AttemptCounter.of(balancer := servers.balancer())
        async with grpc_streams(kind, balancer) as (start, read):
            await read(stream := await start())
            counter.tally.count_open_streams(monotonic_ns() + 10**10)
            assert counter.buckets == [UNTIMED]
            stream.cancel()
            await wait_until(lambda: not counter.tally.streams, "the stream has ended")
        assert counter.buckets == [UNTIMED]


@given(st.lists(st.sampled_from([0, 2, 125, 126, 65_536])), st.booleans(), st.integers(1, 300))
def test_close_code_is_found_however_the_bytes_arrive(
    sizes: list[int], is_masked: bool, step: int
) -> None:
    sent = [Frame(Opcode.BINARY, b"\x88" * size) for size in sizes[:3]]
    sent += [Frame(Opcode.CLOSE, Close(code, "why").serialize()) for code in (1011, 1000)]
    data, frames = b"".join(each.serialize(mask=is_masked) for each in sent), Frames()

    for at in range(0, len(data), step):
        frames.feed(data[at : at + step])

    assert frames.close_code == 1011
