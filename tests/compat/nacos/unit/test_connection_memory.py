"""The memory that a Nacos client's connections hold is limited."""

import contextlib

import pytest

from tests.support.nacos_peer import UNARY, framed, payload
from tests.support.nacos_peer import Peer as NacosPeer
from tests.support.nodes import running_server
from tests.support.waiting import wait_until
from waypost._server.registry.auth import unread
from waypost._server.registry.auth.limits import Limits

pytestmark = pytest.mark.slow


async def test_nacos_subscriptions_count_in_bytes() -> None:
    async with running_server(limits=Limits(bytes=4_000)) as server:
        peer = await NacosPeer.connect(server.addresses["nacos"])
        with contextlib.closing(peer.transport):
            for code, cluster in ((0, "a"), (503, "b")):
                fields = {"serviceName": "orders", "clusters": cluster * 1_000}
                await peer.request("SubscribeServiceRequest", code, **fields)


async def test_stalled_nacos_clients_are_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unread, "STALLED_BYTES_MAX", 1)
    monkeypatch.setattr(unread, "STALLED_NS", 0)
    async with running_server() as server, contextlib.AsyncExitStack() as stack:
        peers = [await NacosPeer.connect(server.addresses["nacos"]) for _ in range(2)]
        await peers[0].request("ConfigPublishRequest", dataId="big", content="x" * 400_000)
        for peer in peers:
            stack.callback(peer.transport.abort)
            peer.transport.pause_reading()
            query = framed(payload("ConfigQueryRequest", {"dataId": "big"}))
            peer.send(peer.open(UNARY), query, ends=True)

        await wait_until(  # A connection has an entry of its own, and one for its identity.
            lambda: len(server.registry.connection_tracker.present) == 2,
            "only one connection remains",
        )
