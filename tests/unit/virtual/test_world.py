"""Virtual sockets and processes. Tests without a fault also run on the kernel, as a reference."""

import asyncio
import socket
import time
from collections.abc import AsyncIterator
from contextlib import closing

import pytest

from tests.virtual.world import Process, VirtualWorld, current_world

Pair = tuple[socket.socket, socket.socket]


@pytest.fixture(params=["kernel", pytest.param("memory", marks=pytest.mark.virtual_time)])
async def pair() -> AsyncIterator[Pair]:
    loop = asyncio.get_running_loop()
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as client:
        for each in (listener, client):
            each.setblocking(False)
        await loop.sock_connect(client, listener.getsockname())
        with (await loop.sock_accept(listener))[0] as server:
            yield client, server


async def receive(connection: socket.socket, size: int = 1 << 20) -> bytes:
    return await asyncio.get_running_loop().sock_recv(connection, size)


async def test_data_arrives_in_order_and_before_the_end(pair: Pair) -> None:
    client, server = pair
    for number in range(100):
        client.send(bytes([number]))
    client.close()

    received = b""
    while data := await receive(server):
        received += data
    assert received == bytes(range(100))


async def test_closing_with_unread_data_resets_the_connection(pair: Pair) -> None:
    client, server = pair
    client.send(b"ab")
    await receive(server, 1)
    server.close()

    with pytest.raises(ConnectionResetError):
        await receive(client)


async def test_sender_blocks_until_the_receiver_reads(pair: Pair) -> None:
    client, server = pair
    with pytest.raises(BlockingIOError):
        for _ in range(1000):
            client.send(bytes(100_000))
    sending = asyncio.create_task(asyncio.get_running_loop().sock_sendall(client, b"end"))

    while not (await receive(server)).endswith(b"d"):
        pass
    await sending


async def test_port_without_a_listener_refuses(pair: Pair) -> None:
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection(*pair[0].getsockname())


@pytest.mark.virtual_time
class TestFaults:
    process: Process

    @pytest.fixture(autouse=True)
    def _connected(self, echo: tuple[Process, asyncio.StreamReader, asyncio.StreamWriter]) -> None:
        self.process, self.reader, self.writer = echo
        self.world = self.process.world

    async def round_trip_s(self) -> float:
        began_s = time.monotonic()
        self.writer.write(b"x")
        assert await self.reader.read(1) == b"x"
        return time.monotonic() - began_s

    async def test_lost_data_is_retransmitted_with_backoff(self) -> None:
        self.world.after(10, self.world.network.cut(["test"], ["far"]).repair)

        assert await self.round_trip_s() == pytest.approx(0.2 * (2**6 - 1), abs=0.01)

    async def test_firewall_resets_the_connection(self) -> None:
        self.world.network.cut(["far"], ["test"], rejects=True)

        with pytest.raises(ConnectionResetError):
            await self.round_trip_s()

    async def test_paused_process_responds_when_it_resumes(self) -> None:
        self.process.pause()
        self.world.after(10, self.process.resume)

        assert await self.round_trip_s() == pytest.approx(10, abs=0.01)

    async def test_killed_process_closes_its_connections_and_runs_no_cleanup(self) -> None:
        self.process.kill()

        assert await self.reader.read() == b""

    async def test_connection_to_a_machine_without_power_times_out(self) -> None:
        self.world.cut_power("far")

        with pytest.raises(TimeoutError):
            await self.round_trip_s()
        assert self.world.elapsed_s == pytest.approx(924.6, abs=2)  # tcp_retries2 in tcp(7)


@pytest.fixture
async def echo() -> AsyncIterator[tuple[Process, asyncio.StreamReader, asyncio.StreamWriter]]:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(1):
                writer.write(data)
        finally:
            writer.write(b"goodbye")
            writer.close()

    async def serve(stop: asyncio.Event) -> None:
        await asyncio.start_server(respond, "0.0.0.0", 7)
        await stop.wait()

    process = current_world().spawn("echo", "far", serve)
    await asyncio.sleep(0.5)
    reader, writer = await asyncio.open_connection("far", 7)
    await asyncio.sleep(0.5)
    with closing(writer):
        yield process, reader, writer


def test_run_that_never_ends_fails_on_real_time() -> None:
    async def spin() -> None:
        while True:
            await asyncio.sleep(1)

    world = VirtualWorld(seed=1, real_timeout_s=0.01)
    with asyncio.Runner(loop_factory=lambda: world.main) as runner, pytest.raises(TimeoutError):
        runner.run(spin())
