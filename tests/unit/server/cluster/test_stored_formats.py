"""Frozen data in the current formats can be opened. Data of unreleased builds is rejected."""

import shutil
from pathlib import Path

import msgspec
import pytest

from tests.support.nodes import running_server
from tests.support.paths import ROOT, SAMPLES
from tests.support.processes import FREE_PORTS, Cli
from waypost._cli.doctor.machine import check_data
from waypost._consensus.storage import records
from waypost._server.catalog import snapshot_format
from waypost._server.cluster.data_directory import FORMAT
from waypost._server.cluster.inspection import inspect_directory
from waypost._server.cluster.node_config import NodeConfig
from waypost.errors import CorruptData

UNRELEASED = "was written by an earlier, unreleased build"
BILLING = ["b-0", "b-2", "b-4"]


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return shutil.copytree(SAMPLES / "alone", tmp_path / "data")


@pytest.fixture
def unreleased(directory: Path) -> Path:
    set_format(directory, FORMAT - 1)
    return directory


@pytest.fixture
def outdated(directory: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory whose log has an earlier format than the one that this process reads."""
    monkeypatch.setattr(records, "VERSION", records.VERSION + 1)
    return directory


async def open_and_write(directory: Path) -> tuple[int, list[str]]:
    """Register "b-9" in a sample, and return its earlier revision and instances of "billing"."""
    async with running_server(NodeConfig(name="old", data_dir=str(directory))) as server:
        catalog = server.node.catalog
        versions = {each.instance.id: each.instance.version for each in catalog.records("orders")}
        assert versions == {f"o-{n}": f"{n}" for n in range(6)}
        found = catalog.revision, sorted(catalog.service("billing") or ())
        await server.register("billing", "b-9")
        return found


def files_in(directory: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in directory.rglob("*")}


def recreate_identity(directory: Path) -> None:
    """Recreate the identity file as the error about a damaged one advises."""
    report = inspect_directory(directory).directory
    identity = {"format": FORMAT, "cluster": report.cluster, "node": "old", "nid": report.node}
    (directory / "identity.json").write_bytes(msgspec.json.encode(identity))


def set_format(directory: Path, number: int) -> None:
    path = directory / "identity.json"
    identity = msgspec.json.decode(path.read_bytes())
    identity.pop("checksum", None)
    path.write_bytes(msgspec.json.encode(identity | {"format": number}))


@pytest.mark.slow
@pytest.mark.open_registry("It depends on the exact entries of the log.")
async def test_frozen_directory_keeps_its_data_and_accepts_writes(directory: Path) -> None:
    assert await open_and_write(directory) == (13, BILLING)
    assert await open_and_write(directory) == (14, [*BILLING, "b-9"])


@pytest.mark.parametrize(
    ("sample", "expected"),
    [
        (SAMPLES / "alone", (13, 9, 3, 1)),
        (ROOT / "tests/unit/consensus/storage/samples/member", (20, 12, 4, 0)),
    ],
    ids=["alone", "member"],
)
def test_frozen_directory_can_be_inspected(sample: Path, expected: tuple[int, ...]) -> None:
    report = inspect_directory(sample).directory

    assert report.damage == []
    assert (contents := report.contents) is not None
    assert (contents.revision, contents.instances, contents.keys, contents.nodes) == expected


@pytest.mark.open_registry("It depends on the exact entries of the log.")
async def test_damaged_identity_can_be_recreated(directory: Path) -> None:
    (directory / "identity.json").write_text("{")
    with pytest.raises(CorruptData, match=rf'"format": {FORMAT}, .*snapshot inspect'):
        await open_and_write(directory)

    recreate_identity(directory)

    assert await open_and_write(directory) == (13, BILLING)


async def test_newer_directory_is_rejected(directory: Path) -> None:
    set_format(directory, FORMAT + 1)

    with pytest.raises(CorruptData, match=rf"has format {FORMAT + 1}, .* Upgrade Waypost"):
        await open_and_write(directory)


async def test_embedded_node_leaves_unreleased_directory_unchanged(unreleased: Path) -> None:
    before = files_in(unreleased)

    with pytest.raises(CorruptData, match=f"{UNRELEASED}.*'waypost export'.*'waypost sync'"):
        await open_and_write(unreleased)

    assert files_in(unreleased) == before


@pytest.mark.parametrize("command", ["snapshot inspect", "cluster recover"])
def test_commands_leave_unreleased_directory_unchanged(outdated: Path, command: str) -> None:
    before = files_in(outdated)

    result = Cli(outdated.parent).run(*command.split(), str(outdated))

    assert (result.code, UNRELEASED in result.err) == (65, True), result
    assert files_in(outdated) == before


def test_doctor_adds_no_remedy_for_unreleased_directory(outdated: Path) -> None:
    finding = check_data(outdated)

    assert (finding.state, UNRELEASED in finding.what, finding.remedy) == ("bad", True, "")


@pytest.mark.slow
def test_serve_leaves_unreleased_directory_unchanged(unreleased: Path) -> None:
    before = files_in(unreleased)
    options = "--data-dir", str(unreleased), "--accept-data-loss"

    result = Cli(unreleased.parent).spawn("serve", *options, *FREE_PORTS)

    assert (result.code, UNRELEASED in result.err) == (65, True), result
    assert files_in(unreleased) == before


def test_unreleased_backup_is_not_restored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_format, "FORMAT", snapshot_format.FORMAT + 1)
    backup, before = str(max(SAMPLES.glob("alone/*.snap"))), files_in(tmp_path)

    result = Cli(tmp_path).run("snapshot", "restore", backup, "--data-dir", str(tmp_path / "new"))

    assert (result.code, UNRELEASED in result.err) == (65, True), result
    assert files_in(tmp_path) == before
