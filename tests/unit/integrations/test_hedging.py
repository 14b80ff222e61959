"""Tests for when a call is hedged, and for which of its attempts wins."""

import asyncio
import signal
import ssl
import sys
import threading
from contextlib import closing
from pathlib import Path
from time import monotonic
from typing import Any

import pytest

import waypost
from tests.support.callers import CALLERS, caller
from tests.support.grpc_replicas import EVERY_CHANNEL, call_grpc, grpc_replicas
from tests.support.processes import Process
from tests.support.replicas import Replicas, certified, replicas
from tests.support.waiting import wait_until
from waypost._calls import hedged_call
from waypost.testing._registry import TemporaryRegistry

URL = "http://orders/items"
EVERY_CALLER = pytest.mark.parametrize("name", CALLERS)
BOTH_KINDS = pytest.mark.parametrize("name", ["requests", "aiohttp"])


@pytest.fixture
def hedge_checks(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Shorten the default delays, and collect the results of the checks for a due hedge."""
    results: list[object] = []
    look = hedged_call.HedgedCall.look

    def record(call: Any) -> Any:
        results.append(result := look(call))
        return result

    monkeypatch.setattr("waypost._calls.route.HEDGE_S_MIN", 0.01)
    monkeypatch.setattr(hedged_call, "HEDGE_S_MIN", 0.01)
    monkeypatch.setattr(hedged_call, "LOOK_S", 0.01)
    monkeypatch.setattr(hedged_call.HedgedCall, "look", record)
    return results


@pytest.fixture(autouse=True)
def delay_hedges_until_first_request(monkeypatch: pytest.MonkeyPatch) -> None:
    """Delay hedges until a server has the first request, because faults are used in order."""
    created: list[Replicas] = []
    create, look = Replicas.__init__, hedged_call.HedgedCall.look

    def look_later(call: Any) -> Any:
        has_arrived = created[-1].bodies or (created[-1].ignores_first and created[-1].accepted)
        return look(call) if has_arrived else monotonic() + 0.01

    monkeypatch.setattr(
        Replicas, "__init__", lambda new, faults: created.append(new) or create(new, faults)
    )
    monkeypatch.setattr(hedged_call.HedgedCall, "look", look_later)


def service_of(balancer: waypost.Balancer) -> Any:
    return balancer._router.route_to("orders").service


async def race(balancer: waypost.Balancer, servers: Any, call: Any) -> Any:
    """Let the first attempt respond only after the hedge has ended."""
    result = asyncio.ensure_future(call)
    await wait_until(
        lambda: len(servers.bodies) == 2 and service_of(balancer).in_flight <= 1,
        "the hedge has ended",
    )
    servers.resume.set()
    return await result


@EVERY_CALLER
@pytest.mark.parametrize("fault", ["409", "429", "500", "closes"])
async def test_error_of_hedge_does_not_beat_open_attempt(name: str, fault: str) -> None:
    async with replicas("waits 201", fault, count=2) as servers:
        balancer = servers.balancer(hedge=0.1)
        async with caller(name, balancer) as call:
            payment = call("POST", URL, b"{}", {"Idempotency-Key": "1"})

            assert (await race(balancer, servers, payment)).status == 201
            assert len(servers.requests) == 2


@EVERY_CHANNEL
@pytest.mark.parametrize("fault", ["ABORTED", "UNAVAILABLE"])
async def test_grpc_error_of_hedge_does_not_beat_open_attempt(kind: str, fault: str) -> None:
    async with grpc_replicas("waits", fault) as servers:
        balancer = servers.balancer(hedge=0.1, idempotent=["*"])

        assert await race(balancer, servers, call_grpc(kind, balancer, "Get")) == b"x"
        assert len(servers.bodies) == 2


@BOTH_KINDS
@pytest.mark.parametrize(
    ("method", "hedge", "status"), [("GET", "500", 502), ("PUT", "409", 502), ("GET", "404", 404)]
)
async def test_result_when_neither_attempt_succeeds(
    name: str, method: str, hedge: str, status: int
) -> None:
    async with replicas("waits 502", hedge, count=2) as servers:
        balancer = servers.balancer(hedge=0.1)
        async with caller(name, balancer) as call:
            assert (await race(balancer, servers, call(method, URL))).status == status


@EVERY_CALLER
async def test_losing_hedge_is_closed_without_blame(name: str) -> None:
    async with replicas("waits", "hangs", count=2) as servers:
        balancer = servers.balancer(hedge=0.1)
        async with caller(name, balancer) as call:
            result = asyncio.ensure_future(call("GET", URL))
            await wait_until(lambda: len(servers.requests) == 2, "both attempts arrive")
            servers.resume.set()

            assert (await result).status == 200
            await wait_until(lambda: not service_of(balancer).in_flight, "no call is in flight")
            assert not any(e.strikes or e.waited_ns for e in service_of(balancer).pool.endpoints)


@BOTH_KINDS
async def test_instance_that_hangs_is_blamed(name: str) -> None:
    async with replicas("hangs", count=2) as servers:
        balancer = servers.balancer(hedge=1)
        async with caller(name, balancer) as call:
            await call("GET", URL)

        blamed = [e.instance.port for e in service_of(balancer).pool.endpoints if e.strikes]
        assert blamed == servers.requests[:1]


@BOTH_KINDS
async def test_instance_is_not_blamed_if_hedge_is_also_slow(name: str) -> None:
    async with replicas("hangs", "waits", count=2) as servers:
        balancer, now = servers.balancer(hedge=0.1), asyncio.get_running_loop().time
        async with caller(name, balancer) as call:
            began, result = now(), asyncio.ensure_future(call("GET", URL))
            await wait_until(lambda: len(servers.requests) == 2, "both attempts arrive")
            # Make the hedge take most of the call's total time.
            await asyncio.sleep(4 * (now() - began))
            servers.resume.set()
            await result

        assert not any(e.strikes or e.waited_ns for e in service_of(balancer).pool.endpoints)


@EVERY_CALLER
async def test_write_is_hedged_only_when_its_instance_is_gone(
    name: str, hedge_checks: list[object], waypost_registry: TemporaryRegistry
) -> None:
    async with (
        replicas("hangs", count=2) as servers,
        waypost.connect() as registry,
        caller(name, waypost.Balancer(registry), timeout=600) as call,
    ):
        handles = {port: await registry.register("orders", port=port) for port in servers.ports}
        result = asyncio.ensure_future(call("PUT", URL, b"body"))
        await wait_until(
            lambda: len(hedge_checks) > 5 and servers.requests,
            "the call has declined to hedge several times",
        )
        assert len(servers.requests) == 1

        await handles[servers.requests[0]].deregister()
        assert (await result).status == 200


@BOTH_KINDS
async def test_write_is_not_hedged_when_its_instance_drains(
    name: str, hedge_checks: list[object], waypost_registry: TemporaryRegistry
) -> None:
    async with replicas("waits", count=2) as servers, waypost.connect() as registry:
        handles = {port: await registry.register("orders", port=port) for port in servers.ports}
        async with caller(name, balancer := waypost.Balancer(registry), timeout=600) as call:
            result = asyncio.ensure_future(call("PUT", URL, b"body"))
            await wait_until(lambda: servers.requests, "the request arrives")
            await handles[servers.requests[0]].drain()
            await wait_until(
                lambda: len(service_of(balancer).pool.endpoints) == 1, "the client sees the drain"
            )
            await handles[servers.requests[0]].deregister()
            hedge_checks.clear()
            await wait_until(
                lambda: len(hedge_checks) > 10, "the call has declined to hedge several times"
            )
            servers.resume.set()

            assert (await result).status == 200
            assert len(servers.requests) == 1


@pytest.mark.parametrize("others", [0, 2])
async def test_write_is_hedged_before_the_aiohttp_request_timeout(
    others: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    import aiohttp

    async def pass_on(request: Any, handler: Any) -> Any:
        return await handler(request)

    monkeypatch.setattr(hedged_call, "_WRITE_SHARE", 0.005)
    async with replicas("hangs") as servers:
        middlewares = [waypost.aiohttp.balanced(servers.balancer()), *[pass_on] * others]
        async with (
            aiohttp.ClientSession(middlewares=middlewares, timeout=aiohttp.ClientTimeout()) as http,
            http.put(URL, timeout=aiohttp.ClientTimeout(30)) as response,
        ):
            assert response.status == 200


@pytest.mark.parametrize("name", ["httpx", "httpx2", "requests", "urllib3"])
async def test_blocked_upload_over_tls_is_hedged(name: str, tmp_path: Path) -> None:
    ca, server = certified("orders", tmp_path)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(server)
    body = bytes(range(256)) * 60_000  # This exceeds the socket buffers.
    async with replicas(count=2, tls=tls) as servers:
        servers.ignores_first = True
        async with caller(name, servers.balancer(hedge=0.1), ca=str(ca), timeout=600) as call:
            response = await call("PUT", "https://orders/", body)

        assert response.status == 200
        assert servers.bodies == [body]


async def test_streamed_request_is_hedged_and_keeps_its_timeout() -> None:
    import requests

    async with replicas("hangs", "streams") as servers:
        with requests.Session() as session:
            session.mount("http://", waypost.requests.Adapter(servers.balancer(hedge=0.1)))
            response = await asyncio.to_thread(session.get, URL, stream=True, timeout=30)
            # Pause the body for longer than one slice of a hedged wait.
            asyncio.get_running_loop().call_later(0.3, servers.resume.set)

            assert await asyncio.to_thread(lambda: response.content) == b"ab"


async def test_fast_blocking_call_starts_no_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    async with replicas() as servers, caller("urllib3", servers.balancer(hedge=60)) as call:
        await call("GET", URL)
        names, start = list[str](), threading.Thread.start
        monkeypatch.setattr(threading.Thread, "start", lambda t: names.append(t.name) or start(t))
        await call("GET", URL)

    assert not [name for name in names if name.startswith("waypost")]


async def test_losing_http2_stream_leaves_its_connection_open() -> None:
    import httpx
    from h2.config import H2Configuration
    from h2.connection import H2Connection
    from h2.events import RequestReceived

    class Http2Replicas(Replicas):
        async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self.accepted += 1
            h2 = H2Connection(H2Configuration(client_side=False))
            h2.initiate_connection()
            with closing(writer):
                while data := await reader.read(65_536):
                    for event in h2.receive_data(data):
                        if isinstance(event, RequestReceived):
                            self.bodies.append(b"")
                            if len(self.bodies) > 1:
                                h2.send_headers(event.stream_id, [(":status", "200")], True)
                    writer.write(h2.data_to_send())

    servers = Http2Replicas(())
    async with (
        await asyncio.start_server(servers.serve, "127.0.0.1") as one,
        await asyncio.start_server(servers.serve, "127.0.0.1") as two,
    ):
        servers.ports = [server.sockets[0].getsockname()[1] for server in (one, two)]
        balancer = servers.balancer(hedge=0.1, policy="round_robin")
        transport = waypost.httpx.Transport(balancer, http1=False, http2=True)
        with httpx.Client(transport=transport, timeout=600) as client:
            for method in ("GET", "POST", "POST"):
                assert (await asyncio.to_thread(client.request, method, URL)).status_code == 200

    assert servers.accepted == 2


_CALL = """
import signal, sys, requests, waypost
signal.signal(signal.SIGINT, signal.default_int_handler)
session = requests.Session()
session.mount("http://", waypost.requests.Adapter(waypost.Balancer(sys.argv[1], hedge=0.1)))
try:
    print(session.get("http://orders/").status_code)
except KeyboardInterrupt:
    print("interrupted")
"""


def start_caller(servers: Replicas, prelude: str = "") -> Process:
    address = "static:orders=" + ",".join(f"127.0.0.1:{port}" for port in servers.ports)
    return Process([sys.executable, "-c", prelude + _CALL, address])


async def test_call_is_hedged_under_gevent() -> None:
    async with replicas("hangs") as servers:
        with start_caller(servers, "from gevent import monkey; monkey.patch_all()") as process:
            assert (await asyncio.to_thread(process.wait)).out == "200\n"


async def test_keyboard_interrupt_ends_a_hedged_call_and_the_process() -> None:
    async with replicas("hangs", "hangs") as servers:
        with start_caller(servers) as process:
            await wait_until(lambda: len(servers.requests) == 2, "both attempts arrive")
            process.send_signal(signal.SIGINT)

            assert (await asyncio.to_thread(process.wait)).out == "interrupted\n"
