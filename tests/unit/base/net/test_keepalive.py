"""The socket options with which a connection notices a vanished peer."""

import asyncio
import socket
import sys

import pytest
import uvloop

from tests.support.waiting import wait_until
from waypost._base.net.connection import Connections
from waypost._base.net.keepalive import is_unacknowledged, prepare_close
from waypost._base.net.tunnel import TunnelEnd

TCP_RTO_MAX_MS = 44


@pytest.mark.skipif(sys.platform != "linux", reason="The option exists only on Linux.")
async def test_close_restores_the_time_for_which_the_kernel_delivers() -> None:
    """With a maximum of 5 s, Linux 6.15 discards a closed socket if its peer pauses for 15 s."""
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as sock,
    ):
        try:
            default = sock.getsockopt(socket.IPPROTO_TCP, TCP_RTO_MAX_MS)
        except OSError:
            pytest.skip("The kernel is older than the option.")
        _, end = await asyncio.get_running_loop().create_connection(
            lambda: TunnelEnd(Connections()), sock=sock.dup()
        )
        assert not end.is_peer_gone()
        assert sock.getsockopt(socket.IPPROTO_TCP, TCP_RTO_MAX_MS) < default

        end.close()

        assert sock.getsockopt(socket.IPPROTO_TCP, TCP_RTO_MAX_MS) >= default


def test_closed_connection_can_be_checked_and_closed_again() -> None:
    """The socket of a closed transport raises ValueError in uvloop 0.24, and OSError in asyncio."""

    async def use_after_close(sock: socket.socket) -> None:
        transport, end = await asyncio.get_running_loop().create_connection(
            lambda: TunnelEnd(Connections()), sock=sock
        )
        transport.abort()
        await wait_until(lambda: transport.get_extra_info("socket").fileno() < 0)

        assert not any((end.is_peer_gone(), end.was_reset(), is_unacknowledged(transport)))
        end.set_option(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        prepare_close(transport)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        connection = socket.create_connection(listener.getsockname())
        uvloop.run(use_after_close(connection))
