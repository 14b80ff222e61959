"""Tests for the Nacos gRPC port with misbehaving, slow and silent clients."""

import asyncio
import socket
from random import Random

import grpc
import pytest

from tests.support.nacos_peer import UNARY, framed, payload, read
from tests.support.ports import free_ports
from tests.unit.server.api.mounted import mounted
from tests.unit.server.api.nacos.world import World, until
from waypost._server.app import ServerThread
from waypost._server.config import ServerConfig
from waypost._server.listeners import NacosListener


async def test_grpcio_is_answered_and_told_what_is_missing(world: World):
    def request() -> None:
        with grpc.insecure_channel(world.server.server.addresses["nacos"]) as channel:
            call = channel.unary_unary(UNARY)
            assert read(call(payload("ServerCheckRequest", {})))["connectionId"]
            assert read(call(payload("HealthCheckRequest", {})))["errorCode"] == 301
            assert read(call(payload("LockOperationRequest", {})))["errorCode"] == 302
            with pytest.raises(grpc.RpcError, match="UNIMPLEMENTED"):
                channel.unary_unary("/Other/method")(b"")

    await asyncio.to_thread(request)


async def test_every_damaged_request_gets_an_answer(world: World):
    peer, rng = await world.connect(), Random(1)
    host = {"ip": "::1", "port": 80, "weight": 1e3, "metadata": {"k": "v"}, "clusterName": "c"}
    body = {"type": "registerInstance", "serviceName": "G@@web", "instance": host}
    codes = set()
    for _ in range(1_000):
        damaged = bytearray(payload("InstanceRequest", body, "token"))
        damaged[rng.randrange(len(damaged))] = rng.randrange(256)
        codes.add((await peer.call(bytes(damaged)))["errorCode"])
    assert codes == {0, 302, 400, 500}


async def test_a_wrong_field_is_no_error_response_after_which_java_would_reconnect(world: World):
    response = await (await world.connect()).request("InstanceRequest", 400, instance={"ip": None})
    assert response["kind"] == "InstanceResponse"
    assert "instance.ip" in response["message"]


async def test_answers_that_are_larger_than_every_buffer_all_arrive(world: World):
    peer, content = await world.connect(), "x" * 400_000
    await peer.request("ConfigPublishRequest", dataId="big", content=content)
    responses = [peer.request("ConfigQueryRequest", dataId="big") for _ in range(40)]
    assert {each["content"] for each in await asyncio.gather(*responses)} == {content}


async def test_answers_do_not_pile_up_for_a_client_that_does_not_read(world: World):
    greedy, other = await world.connect(), await world.connect()
    await other.request("ConfigPublishRequest", dataId="big", content="x" * 400_000)
    greedy.transport.pause_reading()
    for _ in range(100):
        request = payload("ConfigQueryRequest", {"dataId": "big"})
        greedy.send(greedy.open(UNARY), framed(request), ends=True)
    await other.register("web", 1)

    connections = world.server.server.listener(NacosListener).server.clients.open
    assert 0 < sum(each._http2.queued_body_size() for each in connections) < 1_000_000


async def test_an_endless_request_ends_its_connection(world: World):
    peer = await world.connect()
    with pytest.raises(ConnectionResetError):
        await peer.call(bytes(5 << 20))


async def test_silent_clients_are_dropped_with_all_that_they_had(world: World):
    unauthenticated, frozen = await world.connect(sets_up=False), await world.connect()
    await frozen.subscribe("web")
    await frozen.register("web", 1)
    frozen.transport.pause_reading()

    world.ahead_s += 31

    await unauthenticated.closed.wait()
    await until(lambda: not world.records("web") and not world.server.registry.status().watchers)


async def test_the_api_can_be_closed():
    async with mounted(without={"nacos"}) as server:
        assert "nacos" not in server.server.addresses
        await server.request("/nacos/v1/cs/configs?dataId=a", 501)


def test_a_node_whose_grpc_port_is_taken_starts_and_says_so():
    (port,) = free_ports(1)
    with socket.create_server(("127.0.0.1", port + 1000)):
        thread = ServerThread(ServerConfig(native_port=0, http_port=port)).start()
        (warning,) = thread.server.registry.status().warnings
        thread.stop()
    assert f"port {port + 1000} is not available" in warning


@pytest.mark.parametrize("garbage", [b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n", b"\0" * 64])
async def test_bad_connection_does_not_drop_requests_in_its_batch(world: World, garbage: bytes):
    peer = await world.connect()
    host, _, port = world.server.server.addresses["nacos"].rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    await reader.read(1)  # The server has accepted the connection and sent its settings.

    writer.write(garbage)
    call = peer.open(UNARY)
    response = peer._calls[call] = asyncio.get_running_loop().create_future()
    peer.send(call, framed(payload("HealthCheckRequest", {})), ends=True)

    assert read(await response)["errorCode"] == 0
    writer.close()
