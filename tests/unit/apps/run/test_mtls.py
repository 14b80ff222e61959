"""Tests the address that ``waypost run --mtls`` registers while the program moves."""

import socket
from contextlib import closing
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from waypost._apps.run import mtls
from waypost._client.lifecycle.settings import InstanceSettings
from waypost._client.lifecycle.sockets import Listening


async def test_program_that_moves_back_is_not_registered_without_its_proxy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    thread = Mock(run=lambda work: work)
    monkeypatch.setattr(mtls, "ProxyThread", Mock(return_value=thread))
    monkeypatch.setattr(mtls, "address_towards", AsyncMock(return_value="127.0.0.1"))
    monkeypatch.setattr(mtls, "route_to", AsyncMock())
    settings = InstanceSettings("orders", {}, {})
    with socket.socket() as observers:  # A mock would stay in `forks` and break later tests.
        server = mtls.ProtectedServer(settings, observers, "", "", 0, (), expects_enforcement=False)
    first, second = Listening("127.0.0.1", 1), Listening("127.0.0.1", 2)
    meanwhile: list[dict[str, Any]] = []

    async def listen(listener: socket.socket, _program: object) -> None:
        with closing(listener):
            server.listening = first
            if server.is_registrable:
                meanwhile.append(server.arguments(first))

    proxy = Mock(listen=listen, authorizer=Mock(full_name="orders"))
    await server._listen(Mock(), proxy, first)
    protected = server.arguments(first)
    await server._listen(Mock(), proxy, second)

    assert protected["port"] != first.port
    assert meanwhile == [protected]
