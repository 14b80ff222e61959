"""Listing the sockets of a process, without the features that only Linux has."""

import os
import select
import socket
from pathlib import Path

import pytest

from tests.support.tcp import reset_on_close
from waypost.integrations._inbound import own_address, own_sockets
from waypost.integrations._inbound.own_address import AddressSearch, Listening
from waypost.integrations._inbound.own_sockets import (
    has_unaccepted_connections,
    own_addresses,
    parse_address,
)


@pytest.mark.parametrize("source", ["directory", "numbers", "psutil"])
@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0", "::1"])
def test_only_the_listener_is_listed(
    monkeypatch: pytest.MonkeyPatch, source: str, host: str
) -> None:
    if source == "numbers":
        monkeypatch.setattr(own_sockets, "_DESCRIPTORS", Path("/missing"))
    elif source == "psutil":
        pytest.importorskip("psutil")
        monkeypatch.setattr(own_sockets, "_IS_WINDOWS", True)
    before, family = own_addresses(), socket.AF_INET6 if ":" in host else socket.AF_INET
    with (
        socket.create_server((host, 0), family=family) as server,
        socket.create_connection((host.replace("0.0.0.0", "127.0.0.1"), server.getsockname()[1])),
        socket.socket(type=socket.SOCK_DGRAM) as datagrams,
        socket.socket(),
    ):
        datagrams.bind(("127.0.0.1", 0))

        assert own_addresses() - before == {server.getsockname()[:2]}


def test_listing_keeps_the_blocking_mode() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        socket.setdefaulttimeout(5)
        try:
            assert server.getsockname() in own_addresses()
        finally:
            socket.setdefaulttimeout(None)

        assert os.get_blocking(server.fileno())


def test_bound_socket_is_found_only_after_it_listens(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        # Each listener that another test has left behind would be probed for a second.
        only_own = {server.getsockname()}.intersection
        monkeypatch.setattr(own_address, "own_addresses", lambda: only_own(own_addresses()))
        search = AddressSearch(server.getsockname()[1], "orders")
        assert not isinstance(search(), Listening)

        server.listen()
        assert search() == Listening(*server.getsockname())


def test_backlog_counts_only_waiting_connections() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        with socket.create_connection(server.getsockname()) as client:
            select.select([server], [], [])
            assert has_unaccepted_connections()
            reset_on_close(client)
            accepted, _ = server.accept()
        with accepted:
            select.select([accepted], [], [])

            assert not has_unaccepted_connections()


def test_address_in_the_layout_of_macos_is_parsed() -> None:
    # struct sockaddr_in in XNU's bsd/netinet/in.h starts with sin_len.
    raw = bytes([16, socket.AF_INET, 0x1F, 0x40, 127, 0, 0, 1]) + bytes(8)

    assert parse_address(raw) == ("127.0.0.1", 8000)
