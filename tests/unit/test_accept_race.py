"""A connection that arrives while its server closes does not fail the test's teardown."""

import asyncio
import contextlib
import socket

import pytest


@pytest.mark.parametrize("iterations", range(5))
async def test_closing_server_leaks_no_socket(iterations: int) -> None:
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    with socket.create_connection(server.sockets[0].getsockname()) as client:
        client.setblocking(False)
        for _ in range(iterations):
            await asyncio.sleep(0)

        server.close()

        with contextlib.suppress(ConnectionResetError):
            assert await asyncio.get_running_loop().sock_recv(client, 1) == b""
