"""Tests for the Nacos gRPC port with misbehaving, slow and silent clients."""

import asyncio
import socket
from pathlib import Path
from random import Random

import grpc
import pytest

from tests.compat.nacos.unit.harness import NacosHarness
from tests.support.nacos_peer import UNARY, framed, payload, read
from tests.support.nodes import running_server, secured_config, server_in_thread
from tests.support.ports import free_port, free_ports
from tests.support.waiting import wait_until
from waypost._compat.nacos.connected_client import ConnectedClient
from waypost._compat.nacos.listener import NacosListener
from waypost._compat.nacos.server import NacosServer

pytestmark = pytest.mark.slow


async def test_grpcio_client_gets_responses_and_error_codes(nacos: NacosHarness):
    def request() -> None:
        with grpc.insecure_channel(nacos.server.addresses["nacos"]) as channel:
            call = channel.unary_unary(UNARY)
            assert read(call(payload("ServerCheckRequest", {})))["connectionId"]
            assert read(call(payload("HealthCheckRequest", {})))["errorCode"] == 301
            assert read(call(payload("LockOperationRequest", {})))["errorCode"] == 302
            with pytest.raises(grpc.RpcError, match="UNIMPLEMENTED"):
                channel.unary_unary("/Other/method")(b"")

    await asyncio.to_thread(request)


@pytest.mark.open_registry("It sends tokens that do not exist.")
async def test_every_corrupted_request_gets_a_response(nacos: NacosHarness):
    peer, rng = await nacos.connect(), Random(1)
    host = {"ip": "::1", "port": 80, "weight": 1e3, "metadata": {"k": "v"}, "clusterName": "c"}
    body = {"type": "registerInstance", "serviceName": "G@@web", "instance": host}
    codes = set()
    for _ in range(1_000):
        damaged = bytearray(payload("InstanceRequest", body, "token"))
        damaged[rng.randrange(len(damaged))] = rng.randrange(256)
        codes.add((await peer.call(bytes(damaged)))["errorCode"])
    assert codes == {0, 302, 400, 500}


async def test_invalid_field_keeps_the_response_type_for_java(nacos: NacosHarness):
    """The Java client reconnects after an ErrorResponse."""
    response = await (await nacos.connect()).request("InstanceRequest", 400, instance={"ip": None})
    assert response["kind"] == "InstanceResponse"
    assert "instance.ip" in response["message"]


async def test_responses_larger_than_the_buffers_all_arrive(nacos: NacosHarness):
    peer, content = await nacos.connect(), "x" * 400_000
    await peer.request("ConfigPublishRequest", dataId="big", content=content)
    responses = [peer.request("ConfigQueryRequest", dataId="big") for _ in range(40)]
    assert {each["content"] for each in await asyncio.gather(*responses)} == {content}


async def test_responses_do_not_pile_up_for_a_stalled_client(nacos: NacosHarness):
    greedy, other = await nacos.connect(), await nacos.connect()
    await other.request("ConfigPublishRequest", dataId="big", content="x" * 400_000)
    greedy.transport.pause_reading()
    for _ in range(100):
        request = payload("ConfigQueryRequest", {"dataId": "big"})
        greedy.send(greedy.open(UNARY), framed(request), ends=True)
    await other.register("web", 1)

    clients = nacos.server.listener(NacosListener).server.clients
    connections = [client for client in clients.open if isinstance(client, ConnectedClient)]
    assert 0 < sum(each._http2.queued_body_size() for each in connections) < 1_000_000


async def test_oversized_request_closes_the_connection(nacos: NacosHarness):
    peer = await nacos.connect()
    with pytest.raises(ConnectionResetError):
        await peer.call(bytes(5 << 20))


@pytest.mark.virtual_time
async def test_silent_client_turns_suspect_and_loses_its_watches(nacos: NacosHarness):
    nacos.server.node.sessions.test_port = None  # Nothing listens on the port.
    unauthenticated, frozen = await nacos.connect(sets_up=False), await nacos.connect()
    await frozen.subscribe("web")
    await frozen.register("web", 1)
    frozen.transport.pause_reading()

    nacos.ahead_s += 31

    await unauthenticated.closed.wait()
    await wait_until(
        lambda: nacos.records("web")[0].suspect and not nacos.server.registry.status().watchers,
        "the instance is suspect, and the watch is removed",
    )


async def test_api_is_off_unless_it_is_requested(tmp_path: Path):
    http, https = free_ports(2)
    config = secured_config(tmp_path)
    async with running_server(config, apis=(), http_port=http, https_port=https) as server:
        assert server.addresses.keys() == {"native", "http", "https"}
        for port in (http, https):
            with pytest.raises(ConnectionRefusedError):
                await asyncio.open_connection("127.0.0.1", port + 1000)


async def test_disabled_api_names_its_option():
    async with running_server(apis=()) as server:
        assert "--with nacos" in (await server.request("/nacos/v1/cs/configs?dataId=a", 501)).text


async def test_disabled_api_names_its_option_to_a_client_without_a_token(tmp_path: Path):
    async with running_server(secured_config(tmp_path), apis=()) as server:
        await server.request("/api/v1/services", 401)
        assert "--with nacos" in (await server.request("/nacos/v1/auth/login", 501)).text


async def test_port_zero_holds_the_grpc_port_during_startup(monkeypatch: pytest.MonkeyPatch):
    async def take_port(_: NacosServer, http_port: int) -> None:
        socket.create_server(("127.0.0.1", http_port + 1000)).close()

    monkeypatch.setattr(NacosServer, "start", take_port)

    with pytest.raises(OSError, match="in use"):
        async with running_server():
            pass


def test_grpc_port_in_use_is_a_warning():
    port = free_port()
    with (
        socket.create_server(("127.0.0.1", port + 1000)),
        server_in_thread(http_port=port) as thread,
    ):
        problems = thread.server.registry.status().problems  # A busy machine may add a stall.
    assert any(f"port {port + 1000} is not available" in problem.message for problem in problems)


@pytest.mark.parametrize("garbage", [b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n", b"\0" * 64])
async def test_bad_connection_does_not_drop_requests_in_its_batch(
    nacos: NacosHarness, garbage: bytes
):
    peer = await nacos.connect()
    host, _, port = nacos.server.addresses["nacos"].rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    await reader.read(1)  # The server has accepted the connection and sent its settings.

    writer.write(garbage)
    call = peer.open(UNARY)
    response = peer._calls[call] = asyncio.get_running_loop().create_future()
    peer.send(call, framed(payload("HealthCheckRequest", {})), ends=True)

    assert read(await response)["errorCode"] == 0
    writer.close()
