"""After an upgrade of Waypost, a command still gets the programs of the previous installation."""

import shutil
import sys
from pathlib import Path

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.tables import service
from waypost._apps.deploy.on_machine.search_paths import python_folder_of


@pytest.fixture(autouse=True)
def old_installation(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in "old", "new":
        (fleet.folder / name).mkdir()
        (fleet.folder / name / "own-python").touch(0o755)
    monkeypatch.setattr(sys, "executable", str(fleet.folder / "old/own-python"))


def upgrade(fleet: Fleet) -> None:
    sys.executable = str(fleet.folder / "new/own-python")


def last_folder(fleet: Fleet) -> str:
    (path,) = [each for each in fleet.m1.values("shop-api@*", "Environment") if "PATH=" in each]
    return Path(path.rpartition(":")[2]).name


def test_application_keeps_its_folder_through_releases_and_a_rollback(fleet: Fleet) -> None:
    table = service("api", command="own-python app.py")
    fleet.install("r1", table)
    upgrade(fleet)
    commands = fleet.release("r2", table) / ".venv/bin"
    commands.mkdir(parents=True)
    (commands / "own-python").touch(0o755)

    for name in "r1", "r2", "r1":
        assert fleet.deploy(name), fleet.output
        assert last_folder(fleet) == "old"
    assert python_folder_of(fleet.m1.root, "shop").name == "old"
    assert python_folder_of(fleet.m1.root, "blog").name == "new"


def test_deleted_folder_is_replaced_at_the_next_deploy(fleet: Fleet) -> None:
    fleet.install("r1", service("api", command="own-python app.py"))
    upgrade(fleet)
    shutil.rmtree(fleet.folder / "old")

    assert fleet.deploy("r1"), fleet.output
    assert last_folder(fleet) == "new"
