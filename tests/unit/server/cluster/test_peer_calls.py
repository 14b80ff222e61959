"""Tests for the requests between nodes."""

import pytest

from waypost._server.cluster.peer_calls import PeerCalls
from waypost.errors import Unavailable


async def test_stopping_node_refuses_new_calls() -> None:
    def link_to(nid: int, kind: int, body: bytes) -> bool:
        nodes[nid].take(1 - nid, kind, body)
        return True

    async def echo(_: int, body: bytes) -> bytes:
        return body

    nodes = [PeerCalls(link_to, str), PeerCalls(link_to, str)]
    nodes[1].serve("echo", echo)
    assert await nodes[0].call(1, "echo", b"x") == b"x"

    nodes[1].close()
    with pytest.raises(Unavailable, match="shutting down"):
        await nodes[0].call(1, "echo", b"x")
