"""A late import after an upgrade in place says to restart."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import waypost

PROGRAM = """
import os, pathlib, time
import waypost, waypost._installation

def write(name, text=""):
    path = pathlib.Path("waypost", name)
    path.write_text(text or path.read_text())
    os.utime(path, (time.time() + 1,) * 2)  # A file system's clock can be coarse.

def install(commit):
    write("__init__.py"), write("model/__init__.py"), write("_protocol/commit.txt", commit)

waypost._installation._STARTING_S = 0
{change}
for _ in range(2):
    try:
        print(waypost.Instance.__name__)
    except ImportError as error:
        print(error)
"""
RESTART = "Restart the whole program"


def run(folder: Path, commit: str, change: str) -> subprocess.CompletedProcess[str]:
    package = folder / "waypost"
    ignore = shutil.ignore_patterns("_server", "__pycache__")
    shutil.copytree(Path(waypost.__file__).parent, package, ignore=ignore)
    (package / "_protocol/commit.txt").write_text(commit)
    command = [sys.executable, "-c", PROGRAM.format(change=change)]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=True)


@pytest.mark.parametrize(
    ("commit", "change"),
    [
        ("1a", "install('2b')"),
        ("1a.dirty", "install('1a.dirty')"),
        ("", "install(' ')"),
        ("1a", "write('model/__init__.py')"),
        ("1a", "os.rename('waypost', 'uninstalled')"),
    ],
)
def test_other_build_raises_and_logs_once(tmp_path: Path, commit: str, change: str) -> None:
    result = run(tmp_path, commit, change)

    assert result.stdout.count(RESTART) == 2
    (line,) = result.stderr.splitlines()
    assert RESTART in line


@pytest.mark.parametrize("change", ["", "install('1a')"])
def test_same_build_is_imported(tmp_path: Path, change: str) -> None:
    result = run(tmp_path, "1a", change)

    assert (result.stdout.split(), result.stderr) == (["Instance"] * 2, "")


def test_application_still_loads(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text("from waypost import Instance")

    result = run(tmp_path, "1a", "install('2b'); import shop")

    assert result.stdout.split() == ["Instance"] * 2
    assert RESTART in result.stderr


def test_patch_does_not_blame_its_library(tmp_path: Path) -> None:
    change = "instrument = waypost.instrument; import urllib.request; install('2b'); instrument()"

    (line,) = run(tmp_path, "1a", change).stderr.splitlines()

    assert RESTART in line
