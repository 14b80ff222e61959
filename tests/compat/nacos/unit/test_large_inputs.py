"""An input that is too large for one step of the event loop is rejected early or split."""

from itertools import pairwise

import pytest

from tests.support.nacos_peer import Peer as NacosPeer
from tests.support.nacos_peer import framed, payload
from tests.support.nodes import LocalServer
from tests.support.waiting import wait_until
from waypost._compat.nacos.connected_client import ConnectedClient
from waypost.model._limits import JSON_VALUES_MAX


async def test_nacos_message_with_too_many_values_is_rejected(server: LocalServer) -> None:
    peer = await NacosPeer.connect(server.addresses["nacos"])
    try:
        await peer.request("HealthCheckRequest", 400, x=[0] * JSON_VALUES_MAX)
    finally:
        peer.transport.abort()


async def test_nacos_backlog_is_handled_in_steps(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    peer = await NacosPeer.connect(server.addresses["nacos"])
    ack, count = framed(payload("ErrorResponse", {"requestId": "x" * 1_000})), 200
    await peer.request("HealthCheckRequest")
    held: list[int] = []
    monkeypatch.setattr(ConnectedClient, "hold_undelivered", lambda _, size: held.append(size))
    with monkeypatch.context() as slow:
        slow.setattr(ConnectedClient, "is_slow_after_flush", lambda _: True)
        peer.send(peer.stream, ack * count)
        await wait_until(
            lambda: held[-1:] == [len(ack) * count], "the server has buffered all messages"
        )

    await peer.request("HealthCheckRequest")

    peer.transport.abort()
    assert held[-1] == 0
    assert max(before - after for before, after in pairwise(held)) < len(ack) * count / 4
