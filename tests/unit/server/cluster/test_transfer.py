"""A requested leadership transfer or membership change waits for slow disks."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.clusters import Cluster
from waypost._base.protocol.native.admin_wire import ClusterRequest
from waypost._server.engine.member_engine import MemberEngine
from waypost.errors import TimedOut, Unavailable

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

SYNC_S = 0.4
"""The duration of a slow sync. The core abandons a transfer in less than half of this time."""


@contextmanager
def stalled_disk(cluster: Cluster, name: str) -> Iterator[None]:
    """Keep a node's disk from working until ``SYNC_S`` after the end of the block."""
    disk = cluster.up[name].node.engine.runner.disk
    disk._step = lambda: False
    yield

    def resume() -> None:
        del disk._step
        disk._run_until_stopped()

    asyncio.get_running_loop().call_later(SYNC_S, resume)


async def test_transfer_waits_for_the_slow_disk_of_the_next_leader(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        await cluster.launch()
        await cluster.register("a", "first")
        leader = (await cluster.request("status")).leader
        slow = "b" if leader == "a" else "a"
        with stalled_disk(cluster, slow):
            await cluster.register(leader, "missing")

        assert (await cluster.request("transfer", slow)).leader == slow


async def test_change_is_retried_only_after_a_certain_refusal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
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
            await cluster.up["a"].registry.admin.cluster(request)
        assert (await cluster.up["a"].registry.admin.cluster(request)).engine == "paxos"


async def test_change_after_an_election_waits_for_a_slow_member(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        await cluster.launch()
        await cluster.register("a", "first")
        old = (await cluster.request("status")).leader
        new, slow = (name for name in "abc" if name != old)
        with stalled_disk(cluster, slow):
            await cluster.up[old].registry.admin.cluster(ClusterRequest("transfer", new))

        state = await cluster.up[new].registry.admin.cluster(ClusterRequest("remove", old))
        assert {each.name for each in state.members if each.votes} == {new, slow}
