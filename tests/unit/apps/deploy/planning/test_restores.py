"""The record after the restore of an older backup, or of another cluster's."""

import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.support.nodes import running_server
from tests.support.paths import SAMPLES
from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.outcomes import may_run, record_of, started
from tests.unit.apps.deploy.tables import database, job
from waypost._apps.deploy.planning.record import restored_records
from waypost._apps.deploy.state import stored_copies
from waypost._base.protocol.native.applications import ApplicationRecord
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.cluster.restore import restore

pytestmark = pytest.mark.grants("admin")

LATER = 10**13


def foreign_record(fleet: Fleet) -> ApplicationRecord:
    """Return a later record of another cluster, which has run r2's job, and has no database."""
    successes = {"migrate": {str(fleet.folder / "srv/r2"): ("m1",)}}
    return ApplicationRecord(
        source="shop", id="f00d", deploy=LATER, completed=LATER, successes=successes
    )


@pytest.mark.parametrize("has_record", [True, False])
def test_copy_stops_the_database_that_has_moved_since(fleet: Fleet, has_record: bool) -> None:
    fleet.install("r1", database("m2"))
    backup = {"shop": record_of(fleet)} if has_record else {}
    fleet.m2.cut_power()
    fleet.release("r2", database("m1"))
    assert fleet.deploy("r2", "m1", leaves="db")

    (fleet.registry.record,) = restored_records(stored_copies(fleet.m1.root), backup)

    assert may_run(fleet.m1, "db")
    assert not may_run(fleet.m2, "db")


def test_copy_changes_neither_a_later_nor_a_foreign_record(fleet: Fleet) -> None:
    fleet.install("r1", database())
    copies = stored_copies(fleet.m1.root)
    fleet.install("r2", database())

    assert restored_records(copies, {"shop": record_of(fleet)}) == []
    assert restored_records(copies, {"shop": replace(foreign_record(fleet), deploy=0)}) == []


@pytest.mark.parametrize("has_copy", [True, False])
def test_foreign_record_stops_nothing_and_is_replaced(fleet: Fleet, has_copy: bool) -> None:
    fleet.install("r1", database() + job("migrate"))
    own_id = record_of(fleet).id
    fleet.registry.record = foreign_record(fleet)
    if not has_copy:
        (fleet.m1.private / "record.json").unlink()
    assert may_run(fleet.m1, "db")

    fleet.install("r2", database() + job("migrate"))

    assert started(fleet) == ["migrate"]
    assert record_of(fleet).id == own_id != ""


def test_id_is_taken_from_a_machine_without_a_node_if_no_other_has_one(fleet: Fleet) -> None:
    fleet.install("r1", database("m2"))
    own_id = record_of(fleet).id
    fleet.registry.record = None
    fleet.m1.erase()

    assert fleet.deploy("r1"), fleet.output
    assert record_of(fleet).id == own_id


@pytest.mark.slow
async def test_restore_stores_the_newer_record_in_the_version_of_its_backup(tmp_path: Path) -> None:
    shutil.unpack_archive(SAMPLES / "1.0.0-5aa4e646.zip", tmp_path)
    newer = ApplicationRecord(source="shop", deploy=LATER, id="f00d")

    restored = restore(
        tmp_path / "backup.snap", tmp_path / "new", name="local", newer_records=lambda _: [newer]
    )

    assert restored.updated_applications == ["shop"]
    async with running_server(NodeConfig(data_dir=str(tmp_path / "new"))) as server:
        assert server.node.catalog.applications["shop"].record == replace(newer, id="")
