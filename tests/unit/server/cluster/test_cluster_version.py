"""The cluster version: its initial value, raising it, and the commands that depend on it."""

import asyncio
from pathlib import Path
from typing import Annotated

import msgspec
import pytest

from tests.support.clusters import Cluster
from tests.support.next_release import NEXT_VERSION, support_next_version
from tests.support.nodes import running_server
from tests.support.waiting import wait_until
from waypost._base.protocol.native.admin_wire import ClusterRequest
from waypost._base.protocol.native.commands import (
    FireEvent,
    LogBatch,
    RaiseVersion,
    SetAccess,
    decode_part,
)
from waypost._base.protocol.versioned import since
from waypost._base.protocol.versions import NEWEST, V1, V2
from waypost._consensus.core.entry import Ballot
from waypost._consensus.core.follower import Follower
from waypost._consensus.core.messages import Append
from waypost._server.catalog.apply import COMMANDS, apply_entry
from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.catalog.state import Catalog
from waypost._server.cluster import bootstrap
from waypost._server.cluster.inspection import inspect_directory
from waypost._server.cluster.node_config import NodeConfig
from waypost.errors import CorruptData, Rejected

pytestmark = pytest.mark.slow

EVENT = FireEvent("e-1", "deploy")


@pytest.fixture
def config(tmp_path: Path) -> NodeConfig:
    return NodeConfig(data_dir=str(tmp_path))


async def create_registry(config: NodeConfig) -> None:
    async with running_server(config) as server:
        await server.registry.write([EVENT])


@pytest.mark.parametrize("version", [NEWEST, NEXT_VERSION])
async def test_new_node_starts_at_its_newest_version(
    config: NodeConfig, monkeypatch: pytest.MonkeyPatch, version: int
) -> None:
    if version == NEXT_VERSION:
        support_next_version(monkeypatch)
    async with running_server(config) as server:
        assert server.registry.status().problems == []
        await server.registry.write([EVENT])

        status = server.registry.status()
        assert (status.cluster_version, status.problems) == (version, [])


async def test_new_cluster_starts_at_its_newest_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    support_next_version(monkeypatch)
    async with Cluster(tmp_path) as cluster:
        await cluster.start()
        await wait_until(
            lambda: {each.node.catalog.version for each in cluster.up.values()} == {NEXT_VERSION},
            "all nodes have the next version",
        )

        assert [each.name for each in (await cluster.request("upgrade")).members] == [*"abc"]


@pytest.mark.virtual_time
async def test_idle_leader_rests_below_version_3_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bootstrap, "NEWEST", V2)
    ballots: list[Ballot] = []
    on_append = Follower.on_append

    def count(follower: Follower, message: Append) -> None:
        ballots.append(message.ballot)
        on_append(follower, message)

    async def heartbeats_per_second() -> int:
        await asyncio.sleep(1)
        before = len(ballots)
        await asyncio.sleep(5)
        return round((len(ballots) - before) / 5 / 2)  # The leader has two followers.

    async with Cluster(tmp_path) as cluster:
        await cluster.start()
        monkeypatch.setattr(Follower, "on_append", count)

        assert await heartbeats_per_second() == 10
        assert len(set(ballots)) == 1


async def test_registry_keeps_its_version_until_upgraded(
    config: NodeConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    await create_registry(config)
    support_next_version(monkeypatch)
    async with running_server(config) as server:
        await server.registry.write([EVENT])
        status = server.registry.status()
        assert status.cluster_version == NEWEST
        assert "waypost cluster upgrade" in status.problems[0].message

        await server.registry.admin.cluster(ClusterRequest("upgrade"))

    assert inspect_directory(Path(config.data_dir)).directory.damage == []
    async with running_server(config) as server:
        status = server.registry.status()
        assert (status.cluster_version, status.problems) == (NEXT_VERSION, [])


async def test_new_command_is_rejected_until_the_version_is_raised(
    config: NodeConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    await create_registry(config)
    support_next_version(monkeypatch)
    monkeypatch.setattr(FireEvent, "SINCE_VERSION", NEXT_VERSION, raising=False)
    async with running_server(config) as server:
        with pytest.raises(Rejected, match="Upgrade all nodes, then run 'waypost cluster upgrade'"):
            await server.registry.write([EVENT])
        await server.register("orders", "o-1")

        await server.registry.admin.cluster(ClusterRequest("upgrade"))
        await server.registry.write([EVENT])


async def test_version_is_not_raised_while_a_member_is_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    support_next_version(monkeypatch)
    monkeypatch.setattr(bootstrap, "NEWEST", NEWEST)
    async with Cluster(tmp_path) as cluster:
        await cluster.start()
        await cluster.stop("c")
        await cluster.register("a", "i-1")
        status = cluster.up["a"].registry.status
        await wait_until(lambda: "c" not in status().builds, "a has lost its connection to c")

        with pytest.raises(Rejected, match="while c cannot be reached"):
            await cluster.request("upgrade")
        assert status().cluster_version == NEWEST


def test_initial_version_is_accepted_after_authentication_is_enabled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    support_next_version(monkeypatch)
    catalog = Catalog(version=NEWEST)
    batch = LogBatch(1, [[SetAccess(True, is_first=True)], [RaiseVersion(NEXT_VERSION)]])

    apply_entry(catalog, 1, batch)

    assert (catalog.mode, catalog.version) == ("enforced", NEXT_VERSION)


@pytest.mark.parametrize(("version", "outcome"), [(V1, 0), (V2, 7)])
def test_catalog_ignores_a_field_until_its_version(
    monkeypatch: pytest.MonkeyPatch, version: int, outcome: int
) -> None:
    class LaterEvent(FireEvent, frozen=True):
        delay_ms: Annotated[int, since(V2)] = 0

    monkeypatch.setitem(COMMANDS, LaterEvent, lambda _, command: command.delay_ms)
    batch = LogBatch(1, [[LaterEvent("e-1", "deploy", delay_ms=7)]])

    assert apply_entry(Catalog(version=version), 1, batch).outcomes == [[outcome]]


def test_unsupported_version_cannot_be_decoded() -> None:
    tag = RaiseVersion.__struct_config__.tag

    with pytest.raises(msgspec.ValidationError, match="does not support cluster version"):
        decode_part(msgspec.msgpack.encode([[tag, NEXT_VERSION]]))


def test_snapshot_needs_a_build_that_supports_its_version(monkeypatch: pytest.MonkeyPatch) -> None:
    snapshots = {
        version: list(dump(Catalog(version=version))) for version in (NEWEST, NEXT_VERSION)
    }
    with pytest.raises(CorruptData, match="Upgrade Waypost"):
        load(snapshots[NEXT_VERSION])

    support_next_version(monkeypatch)

    assert [load(chunks).version for chunks in snapshots.values()] == [NEWEST, NEXT_VERSION]
