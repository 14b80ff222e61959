"""The load generators of the benchmarks pair each request with its own response."""

import contextlib

import pytest

from benchmarks.frames import BenchConnection, connect_all
from tests.support.scripted_node import Peer, scripted
from waypost._base.protocol.access.connection_string import ConnectionString
from waypost._base.protocol.native import wire
from waypost.errors import Unavailable


@pytest.mark.parametrize("notice", ["GOING", "MOVED", "SUPERSEDED", "NODES"])
async def test_notice_does_not_count_as_a_response(notice: str) -> None:
    def refuse_after_notice(peer: Peer, frame_id: int, _body: bytes) -> None:
        peer.send(getattr(wire, notice), 0)
        peer.fault(frame_id, "unavailable", "The node has no quorum.")

    async with scripted() as node:
        node.responders[wire.RESOLVE] = refuse_after_notice
        connection = BenchConnection()
        await connect_all([connection], ConnectionString(addresses=(node.address,)))

        with contextlib.closing(connection), pytest.raises(Unavailable, match="no quorum"):
            await connection.request(wire.RESOLVE, wire.encode(wire.Resolve("orders")))
