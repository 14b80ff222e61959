"""Data directories written by commit b9afa33 can still be opened without losing data."""

import shutil
from pathlib import Path

import msgspec
import pytest

from tests.support.paths import ROOT
from waypost._protocol.wire import Resolve
from waypost._server.cluster.inspection import inspect_directory
from waypost._server.cluster.startup import NodeConfig, open_node
from waypost._server.registry.operations.services import NodeRegistry
from waypost.errors import CorruptData
from waypost.model import Instance

SAMPLES = ROOT / "tests/unit/consensus/storage/samples"


async def visit(path: Path, revision: int, billing: list[str]) -> None:
    """Open a registry, read what it holds, and register one more instance."""
    failures: list[BaseException] = []
    node = await open_node(NodeConfig(name="old", data_dir=str(path)), on_fatal=failures.append)
    registry = NodeRegistry(node)
    assert node.revision == revision
    orders = await registry.unfiltered.resolve(Resolve("orders"))
    assert {r.instance.id: r.instance.version for r in orders.records} == {
        f"o-{n}": f"{n}" for n in range(6)
    }
    found = await registry.unfiltered.resolve(Resolve("billing"))
    assert sorted(r.instance.id for r in found.records) == billing
    await registry.register(Instance("billing", "b-9", "10.0.0.2", 9009), ttl_ms=0)
    await node.stop()
    assert failures == []


async def test_an_old_directory_keeps_its_registrations_and_takes_more(tmp_path: Path) -> None:
    shutil.copytree(SAMPLES / "alone", tmp_path / "data")

    await visit(tmp_path / "data", 13, ["b-0", "b-2", "b-4"])
    await visit(tmp_path / "data", 14, ["b-0", "b-2", "b-4", "b-9"])


@pytest.mark.parametrize(
    ("sample", "revision", "instances", "keys", "nodes"),
    [("alone", 13, 9, 3, 1), ("member", 20, 12, 4, 0)],
)
def test_an_old_directory_can_be_inspected(
    sample: str, revision: int, instances: int, keys: int, nodes: int
) -> None:
    found = inspect_directory(SAMPLES / sample).directory

    assert found.damage == []
    assert (holds := found.contents) is not None
    assert (holds.revision, holds.instances, holds.keys) == (revision, instances, keys)
    assert holds.nodes == nodes


async def test_a_lost_identity_can_be_written_anew_as_its_error_says(tmp_path: Path) -> None:
    path = tmp_path / "data"
    shutil.copytree(SAMPLES / "alone", path)
    (path / "identity.json").write_text("{")
    with pytest.raises(CorruptData, match=r'"format": 2, .*snapshot inspect'):
        await visit(path, 13, [])

    reported = inspect_directory(path).directory
    identity = {"format": 2, "cluster": reported.cluster, "node": "old", "nid": reported.node}
    (path / "identity.json").write_bytes(msgspec.json.encode(identity))

    await visit(path, 13, ["b-0", "b-2", "b-4"])


async def test_the_identity_of_a_newer_format_is_refused_with_the_way_out(tmp_path: Path) -> None:
    path = tmp_path / "data"
    shutil.copytree(SAMPLES / "alone", path)
    written = (path / "identity.json").read_text()
    (path / "identity.json").write_text(written.replace('"format":2', '"format":3'))

    with pytest.raises(CorruptData, match=r"uses format 3, .* Upgrade Waypost"):
        await visit(path, 13, [])
