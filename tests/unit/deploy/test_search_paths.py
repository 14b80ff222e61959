"""After an upgrade of Waypost, a command still gets the programs of the previous installation."""

import sys
from pathlib import Path

import pytest

from tests.unit.deploy.fleet import Fleet
from tests.unit.deploy.tables import service
from waypost._deploy.on_machine.search_paths import SearchPaths


@pytest.fixture(autouse=True)
def old_installation(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in "old", "new":
        (fleet.folder / name).mkdir()
        for command in "own-python", "sh":
            (fleet.folder / name / command).touch(0o755)
    (fleet.folder / "old/own-server").touch(0o755)
    monkeypatch.setattr(sys, "executable", str(fleet.folder / "old/own-python"))


def upgrade(fleet: Fleet) -> None:
    sys.executable = str(fleet.folder / "new/own-python")


def last_folder(fleet: Fleet) -> str:
    (path,) = [each for each in fleet.m1.values("shop-api@*", "Environment") if "PATH=" in each]
    return Path(path.rpartition(":")[2]).name


@pytest.mark.parametrize(
    ("command", "folder"),
    [("own-python app.py", "old"), ("own-server", "old"), ("sh start", "old"), ("sh -c :", "new")],
)
def test_program_keeps_the_folder_that_it_needs(fleet: Fleet, command: str, folder: str) -> None:
    for name in "r1", "r2":
        release = fleet.release(name, service("api", command=command))
        (release / "start").write_text("exec ${PYTHON:-own-python} app.py")
    assert fleet.deploy("r1"), fleet.output
    upgrade(fleet)

    for name in "r1", "r2", "r1":
        assert fleet.deploy(name), fleet.output
        assert last_folder(fleet) == folder


@pytest.mark.parametrize(("keys", "folder"), [({}, "new"), ({"version": "1"}, "old")])
def test_own_environment_ends_the_need(fleet: Fleet, keys: dict[str, str], folder: str) -> None:
    table = service("api", command="own-python", **keys)
    fleet.install("r1", table)
    upgrade(fleet)
    commands = fleet.release("r2", table) / ".venv/bin"
    commands.mkdir(parents=True)
    (commands / "own-python").touch(0o755)

    assert fleet.deploy("r2"), fleet.output
    assert last_folder(fleet) == folder


def test_build_keeps_the_folder_that_it_needs(fleet: Fleet) -> None:
    build = "own-python -m venv .venv"
    fleet.install("r1", f'build = "{build}"\n{service("api")}')
    upgrade(fleet)
    assert fleet.deploy("r1"), fleet.output

    assert SearchPaths(fleet.m1.root, "shop", build).of_build(fleet.folder).endswith("/old")
    assert SearchPaths(fleet.m1.root, "shop", "sh -c :").of_build(fleet.folder).endswith("/new")
