"""The cluster version: its initial value, raising it, and the commands that depend on it."""

import asyncio
import shutil
from pathlib import Path

import msgspec
import pytest

from tests.unit.server.cluster.nodes import scenario
from tests.unit.server.cluster.test_old_directories import SAMPLES
from waypost._protocol import commands
from waypost._protocol.commands import (
    FireEvent,
    LogBatch,
    RaiseVersion,
    SetAccess,
    decode_part,
    encode_part,
)
from waypost._protocol.versions import NEWEST, V1
from waypost._protocol.wire import ClusterRequest
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.state import Catalog
from waypost._server.cluster import bootstrap
from waypost._server.cluster.inspection import inspect_directory
from waypost._server.cluster.startup import NodeConfig, open_node
from waypost._server.registry.operations.services import NodeRegistry
from waypost.errors import Rejected


async def open_registry(path: Path) -> NodeRegistry:
    def fail(error: BaseException) -> None:
        raise error

    return NodeRegistry(await open_node(NodeConfig(name="old", data_dir=str(path)), on_fatal=fail))


async def test_new_node_starts_at_the_newest_version(tmp_path: Path) -> None:
    registry = await open_registry(tmp_path)
    assert registry.status(None).warnings == [], "The first version is not committed yet."
    await registry.write([FireEvent("e-1", "deploy")])

    assert registry.status(None).cluster_version == NEWEST
    assert registry.status(None).warnings == []
    await registry.node.stop()


async def test_new_cluster_starts_at_the_newest_version(tmp_path: Path) -> None:
    async with scenario(tmp_path) as world:
        await world.start("a", "b", "c")
        for name in "abc":
            await world.register(name, name)

        assert {server.node.catalog.version for server in world.up.values()} == {NEWEST}
        assert [each.name for each in (await world.request("upgrade")).members] == [*"abc"]


async def test_old_directory_keeps_its_version_until_upgraded(tmp_path: Path) -> None:
    shutil.copytree(SAMPLES / "alone", tmp_path / "data")
    registry = await open_registry(tmp_path / "data")
    await registry.write([FireEvent("e-1", "deploy")])
    assert registry.status(None).cluster_version == V1
    assert "waypost cluster upgrade" in registry.status(None).warnings[0]

    await registry.cluster(ClusterRequest("upgrade"))
    await registry.node.stop()

    assert inspect_directory(tmp_path / "data").directory.damage == []
    registry = await open_registry(tmp_path / "data")
    assert registry.status(None).cluster_version == NEWEST
    assert registry.status(None).warnings == []
    await registry.node.stop()


async def test_new_command_is_rejected_until_the_version_is_raised(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(commands.SINCE_VERSION, FireEvent, NEWEST)
    shutil.copytree(SAMPLES / "alone", tmp_path / "data")
    registry = await open_registry(tmp_path / "data")

    with pytest.raises(Rejected, match="Upgrade all nodes, then run 'waypost cluster upgrade'"):
        await registry.write([FireEvent("e-1", "deploy")])
    await registry.cluster(ClusterRequest("upgrade"))
    await registry.write([FireEvent("e-1", "deploy")])
    await registry.node.stop()


async def test_version_is_not_raised_while_a_member_is_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bootstrap, "NEWEST", V1)
    async with scenario(tmp_path) as world:
        await world.start("a", "b", "c")
        await world.up.pop("c").stop()
        await world.register("a", "i-1")
        node = world.up["a"].node
        async with asyncio.timeout(10):
            while "c" in node.cluster_version.builds():
                await asyncio.sleep(0.01)

        with pytest.raises(Rejected, match="while c cannot be reached"):
            await world.request("upgrade")
        assert node.catalog.version == V1


def test_initial_version_is_accepted_after_a_peer_has_enabled_authentication() -> None:
    catalog = Catalog(version=V1)

    apply_entry(catalog, 1, LogBatch(1, [[SetAccess(True, is_first=True)], [RaiseVersion(NEWEST)]]))

    assert (catalog.mode, catalog.version) == ("enforced", NEWEST)


def test_unsupported_version_cannot_be_decoded() -> None:
    with pytest.raises(msgspec.ValidationError):
        decode_part(encode_part([RaiseVersion(NEWEST + 1)]))
