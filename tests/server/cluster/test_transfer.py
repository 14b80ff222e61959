"""A requested leadership transfer waits for slow disks."""

import asyncio
import threading
from pathlib import Path

import pytest
from tests.server.cluster.nodes import scenario

from waypost._server.cluster import membership
from waypost._server.engine.member_engine import MemberEngine

SYNC_S = 0.4
"""The duration of a slow sync. The core abandons a transfer in less than half of this time."""


@pytest.mark.prove
async def test_transfer_waits_for_the_slow_disk_of_the_next_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(membership, "TRANSFER_STEP_S", 60.0)  # The test machine may be slow too.
    async with scenario(tmp_path) as world:
        await world.start(*"abc")
        await world.register("a", "first")
        leader = (await world.request("status")).leader
        slow = "b" if leader == "a" else "a"
        engine = world.up[slow].node.engine
        syncing, synced = threading.Event(), threading.Event()
        assert isinstance(engine, MemberEngine)
        assert engine._disk is not None

        def sync() -> None:
            syncing.set()
            synced.wait(30)

        engine._disk._queue.put(sync)
        await asyncio.to_thread(syncing.wait, 30)
        await world.register(leader, "missing")
        asyncio.get_running_loop().call_later(SYNC_S, synced.set)

        assert (await world.request("transfer", slow)).leader == slow
