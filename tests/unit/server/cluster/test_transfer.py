"""A requested leadership transfer or membership change waits for slow disks."""

import asyncio
import threading
from pathlib import Path
from typing import Any

import pytest

from tests.support.clusters import Cluster
from waypost._protocol.wire import ClusterRequest
from waypost._server.cluster import membership
from waypost._server.engine.member_engine import MemberEngine
from waypost.errors import TimedOut, Unavailable

SYNC_S = 0.4
"""The duration of a slow sync. The core abandons a transfer in less than half of this time."""


@pytest.mark.prove
async def test_transfer_waits_for_the_slow_disk_of_the_next_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(membership, "TRANSFER_STEP_S", 60.0)  # The test machine may be slow too.
    async with Cluster(tmp_path) as cluster:
        await cluster.launch()
        await cluster.register("a", "first")
        leader = (await cluster.request("status")).leader
        slow = "b" if leader == "a" else "a"
        engine = cluster.up[slow].node.engine
        syncing, synced = threading.Event(), threading.Event()
        assert isinstance(engine, MemberEngine)
        assert engine._disk is not None

        def sync() -> None:
            syncing.set()
            synced.wait(30)

        engine._disk._queue.put(sync)
        await asyncio.to_thread(syncing.wait, 30)
        await cluster.register(leader, "missing")
        asyncio.get_running_loop().call_later(SYNC_S, synced.set)

        assert (await cluster.request("transfer", slow)).leader == slow


async def test_change_is_retried_only_after_a_certain_refusal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(membership, "RELEASE_S", 60.0)  # The test machine may be slow.
    async with Cluster(tmp_path) as cluster:
        await cluster.launch("a", initial_cluster={"a": cluster.addresses["a"]})
        await cluster.register("a", "first")
        engine = cluster.up["a"].node.engine
        assert isinstance(engine, MemberEngine)
        errors = [TimedOut("The outcome is unknown."), Unavailable("There would be no quorum.")]
        change = engine.change

        async def fail_first(*arguments: Any) -> None:
            if errors:
                raise errors.pop(0)
            await change(*arguments)

        monkeypatch.setattr(engine, "change", fail_first)
        request = ClusterRequest("switch", engine="paxos")
        with pytest.raises(TimedOut, match="outcome is unknown"):
            await cluster.up["a"].registry.cluster(request)
        assert (await cluster.up["a"].registry.cluster(request)).engine == "paxos"


@pytest.mark.prove
async def test_change_after_an_election_waits_for_a_slow_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(membership, "RELEASE_S", 60.0)  # The test machine may be slow too.
    async with Cluster(tmp_path) as cluster:
        await cluster.launch()
        await cluster.register("a", "first")
        old = (await cluster.request("status")).leader
        new, slow = (name for name in "abc" if name != old)
        engine, synced = cluster.up[slow].node.engine, threading.Event()
        assert isinstance(engine, MemberEngine)
        assert engine._disk is not None

        def sync() -> None:
            synced.wait(30)

        engine._disk._queue.put(sync)
        await cluster.up[old].registry.cluster(ClusterRequest("transfer", new))
        asyncio.get_running_loop().call_later(SYNC_S, synced.set)

        state = await cluster.up[new].registry.cluster(ClusterRequest("remove", old))
        assert {each.name for each in state.members if each.votes} == {new, slow}
