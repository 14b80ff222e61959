"""Tests for the native port, which holds connections until the node is ready for them."""

import asyncio
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from tests.support.waiting import wait_until
from waypost._server.transport.port import WAITING_BYTES_MAX, NativePort


class Echo(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.transport.write(b"echo: " + data)


@asynccontextmanager
async def connected_port() -> AsyncIterator[
    tuple[NativePort, asyncio.StreamReader, asyncio.StreamWriter]
]:
    port = NativePort("127.0.0.1", 0)
    reader, writer = await asyncio.open_connection(*await port.open())
    try:
        yield port, reader, writer
    finally:
        writer.transport.abort()
        port.close()


async def test_early_connection_is_served_once_a_handler_is_set() -> None:
    async with connected_port() as (port, reader, writer):
        writer.write(b"before")
        await writer.drain()
        await wait_until(
            lambda: any(waiting._received for waiting in port._waiting), "the data has arrived"
        )
        port.set_protocol_factory(Echo)
        assert await reader.readexactly(12) == b"echo: before"
        writer.write(b"after")
        assert await reader.readexactly(11) == b"echo: after"


async def test_early_connection_that_sends_too_much_is_closed() -> None:
    async with connected_port() as (port, reader, writer):
        writer.write(bytes(WAITING_BYTES_MAX + 1))
        with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
            await reader.readexactly(1)
        assert not port._waiting


async def test_closing_the_port_closes_waiting_connections() -> None:
    async with connected_port() as (port, reader, _):
        await wait_until(lambda: port._waiting, "the connection is accepted")
        port.close()
        with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
            await reader.readexactly(1)


@pytest.mark.skipif(sys.platform != "linux", reason="uses Linux's number of the option")
async def test_unsent_bytes_are_limited_if_python_lacks_the_constant(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Python 3.15.1 from conda-forge has no ``socket.TCP_NOTSENT_LOWAT``."""
    monkeypatch.delattr(socket, "TCP_NOTSENT_LOWAT", raising=False)
    async with connected_port() as (port, reader, writer):
        echo = Echo()
        port.set_protocol_factory(lambda: echo)
        writer.write(b"x")
        await reader.readexactly(len(b"echo: x"))

        accepted = echo.transport.get_extra_info("socket")
        assert accepted.getsockopt(socket.IPPROTO_TCP, 25) == 128 << 10
