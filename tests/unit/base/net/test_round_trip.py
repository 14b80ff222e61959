"""The kernel's round-trip time of a connection."""

import socket
import sys

import pytest

from waypost._base.net.round_trip import round_trip_s


@pytest.mark.skipif(sys.platform != "linux", reason="Other systems round loopback down to zero.")
def test_loopback_has_a_short_round_trip() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as sock,
    ):
        assert 0 < round_trip_s(sock) < 1


def test_closed_or_missing_socket_has_no_round_trip() -> None:
    sock = socket.socket()
    sock.close()

    assert round_trip_s(sock) == round_trip_s(None) == 0
