"""Test the timeouts, retries, ejections, protocols and limits that real xDS clients apply."""

import contextlib
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import httpx
import pytest
from websockets.sync.client import connect

from tests.compat.xds.interop.gateway import Gateway
from tests.compat.xds.interop.single_node import Node
from tests.support.clients.xds.programs import GRPC_CLIENTS
from tests.support.ports import free_ports
from tests.support.replicas import certified
from tests.support.waiting import TIMEOUT_S, poll_until
from waypost.model import Instance

pytestmark = pytest.mark.outside_gate("It downloads or compiles third-party programs.")

OPEN_CALLS = 1_100
"""More calls than the default limit of 1,024."""


@pytest.fixture
def gateway(node: Node, tmp_path: Path) -> Iterator[Gateway]:
    with Gateway(node, tmp_path / "envoy") as gateway:
        yield gateway
        assert "rejected" not in gateway.envoy.whole_log()
        gateway.envoy.process.kill()  # The providers wait for their connections to close.


def test_long_response_and_websocket_outlast_a_drain_in_envoy(gateway: Gateway) -> None:
    provider = gateway.provider("a")

    with connect(f"ws://{gateway.envoy.address}/") as websocket:
        with gateway.client.stream("GET", "/slow") as response:
            gateway.register(provider, "draining")
            poll_until(lambda: gateway.call(1) == {"503": 1})
            assert response.read() == b"a"
        websocket.send("hello")
        assert websocket.recv(TIMEOUT_S) == "hello"


def test_envoy_sends_http1_for_an_http2_caller(gateway: Gateway) -> None:
    gateway.provider("a")

    with httpx.Client(http1=False, http2=True) as client:
        response = client.get(gateway.url)

    assert (response.http_version, response.text) == ("HTTP/2", "a")


def test_envoy_uses_tls_for_the_instances_that_declare_it(gateway: Gateway, tmp_path: Path) -> None:
    _, certificate = certified("orders", tmp_path)
    gateway.provider("a")
    gateway.provider("b", ssl_certfile=certificate)

    assert gateway.call(10) == {"a": 5, "b https": 5}


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_envoy_hides_and_ejects_a_crashed_instance(gateway: Gateway, method: str) -> None:
    crashed, other = gateway.provider("a"), gateway.provider("b")
    gateway.register(crashed, weight=9)
    gateway.register(other, weight=1)
    poll_until(lambda: gateway.call(20)["a"] >= 17)
    crashed.stop()

    with ThreadPoolExecutor(8) as pool:
        counts = sum(pool.map(gateway.call, [10] * 8, [method] * 8), Counter[str]())

    assert counts == {"b": 80}
    assert gateway.stat("outlier_detection.ejections_enforced_total") == 1


def test_envoy_repeats_only_idempotent_requests_after_a_reset(gateway: Gateway) -> None:
    broken, _ = gateway.provider("a"), gateway.provider("b")
    broken.fault, broken.requests = "reset", 0

    assert gateway.call(2, "POST") == {"b": 1, "503": 1}
    assert broken.requests == 1
    assert gateway.call(4, "GET") == {"b": 4}
    assert gateway.call(4, "POST", **{"idempotency-key": "1"}) == {"b": 4}
    assert broken.requests > 2


def test_envoy_neither_repeats_nor_empties_in_an_overload(gateway: Gateway) -> None:
    providers = [gateway.provider(name) for name in "abc"]
    for provider in providers:
        provider.fault, provider.requests = "503", 0
    counts = Counter[str]()

    def has_reached_the_ejection_limit() -> bool:
        counts.update(gateway.call(30))
        return gateway.stat("outlier_detection.ejections_overflow") > 0

    poll_until(has_reached_the_ejection_limit)

    assert counts == {"503": sum(provider.requests for provider in providers)}
    assert gateway.stat("outlier_detection.ejections_active") == 1


def test_envoy_uses_an_ejected_instance_if_it_is_the_last(gateway: Gateway) -> None:
    failing, other = gateway.provider("a"), gateway.provider("b")
    failing.fault = "500"
    poll_until(lambda: gateway.call(20) == {"b": 20})

    failing.fault = ""
    gateway.register(other, "draining")

    poll_until(lambda: gateway.stat("membership_total") == 1)
    assert gateway.call(10) == {"a": 10}
    assert gateway.stat("outlier_detection.ejections_active") == 1


def test_envoy_keeps_many_requests_open(gateway: Gateway) -> None:
    gateway.provider("a")
    host, _, port = gateway.envoy.address.partition(":")

    for _ in range(OPEN_CALLS):
        connection = gateway.enter_context(socket.create_connection((host, int(port)), TIMEOUT_S))
        connection.sendall(b"GET /open HTTP/1.1\r\nhost: orders\r\n\r\n")
        assert connection.recv(12) == b"HTTP/1.1 200"


@pytest.fixture
def serve_grpc() -> Iterator[Callable[[Any], int]]:
    """Return a function that serves a handler for ``/test.Echo/Who``, and returns the port."""
    with contextlib.ExitStack() as stack:

        def serve(handler: Any) -> int:
            handlers = [grpc.method_handlers_generic_handler("test.Echo", {"Who": handler})]
            server = grpc.server(ThreadPoolExecutor(2), handlers)
            port = server.add_insecure_port("127.0.0.1:0")
            server.start()
            stack.callback(lambda: server.stop(0).wait())
            return port

        yield serve


@pytest.mark.parametrize("kind", ["grpcio", "grpc-js", "grpc-go"])
def test_grpc_ejects_a_failing_instance_unless_it_is_the_last(
    kind: str, node: Node, serve_grpc: Callable[[Any], int], tmp_path: Path
) -> None:
    received: list[bytes] = []

    def fail(request: bytes, context: grpc.ServicerContext) -> None:
        received.append(request)
        context.abort(grpc.StatusCode.UNAVAILABLE, "failing")

    port = serve_grpc(grpc.unary_unary_rpc_method_handler(fail))
    node.add(Instance("orders", "failing", "127.0.0.1", port, meta={"scheme": "https"}))
    node.register("orders", "a")
    counts = Counter[str]()

    with GRPC_CLIENTS[kind](tmp_path / "client", node.xds, "xds:///orders") as client:

        def is_ejected() -> bool:
            counts.update(latest := client.call(30))
            return bool(received) and latest == {"a": 30}

        poll_until(is_ejected, client.log)
        assert counts["UNAVAILABLE: failing"] == len(received), "a call was repeated"

        node.register("orders", "a", health="draining")
        poll_until(lambda: "a" not in client.call(1), client.log)
        # The ejection would last for 20 s.
        poll_until(lambda: "UNAVAILABLE: failing" in client.call(1), client.log, timeout_s=10)


@pytest.mark.parametrize("kind", GRPC_CLIENTS)
def test_no_grpc_call_fails_while_a_second_instance_comes_and_goes(
    kind: str, node: Node, tmp_path: Path
) -> None:
    node.register("orders", "a")
    counts = Counter[str]()

    with GRPC_CLIENTS[kind](tmp_path / "client", node.xds, "xds:///orders") as client:
        poll_until(lambda: client.call(1) == {"a": 1}, client.log)

        def uses_second() -> bool:
            counts.update(latest := client.call(20))
            return "b" in latest

        for number in range(10):
            second = Instance("orders", f"b{number}", "127.0.0.1", node.providers["b"].grpc_port)
            node.add(second)
            poll_until(uses_second, client.log)
            node.add(second, "draining")
            poll_until(lambda: not uses_second(), client.log)

    assert counts.keys() == {"a", "b"}


OPEN_STREAMS = f"""
import asyncio, sys, grpc

async def watch(*_):
    yield b""
    await asyncio.Future()

async def main():
    handlers = {{"Watch": grpc.unary_stream_rpc_method_handler(watch)}}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("T", handlers)])
    server.add_insecure_port(sys.argv[1])
    await server.start()
    channel, calls = grpc.aio.insecure_channel("xds:///orders"), []
    for _ in range({OPEN_CALLS}):
        calls.append(channel.unary_stream("/T/Watch")(b""))
        await calls[-1].read()
    await server.stop(0)

asyncio.run(main())
"""


def test_grpc_keeps_many_calls_open(
    node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (port,) = free_ports(1)
    node.add(Instance("orders", "a", "127.0.0.1", port))
    GRPC_CLIENTS["grpcio"](tmp_path, node.xds, "")  # Writes the bootstrap file.
    monkeypatch.setenv("GRPC_XDS_BOOTSTRAP", str(tmp_path / "bootstrap.json"))

    command = [sys.executable, "-c", OPEN_STREAMS, f"127.0.0.1:{port}"]
    subprocess.run(command, check=True, timeout=TIMEOUT_S)
