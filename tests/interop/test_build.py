"""A wheel has only the files of its own commit, also after a rollback in the same clone."""

import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from tests.support.network_guard.plugin import allow_downloads
from tests.support.paths import copy_of_project

pytestmark = pytest.mark.outside_gate("It downloads or compiles third-party programs.")


def files_of_wheel(source: Path, output: Path) -> list[str]:
    pip = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--wheel-dir", output]
    with allow_downloads():
        subprocess.run([*pip, source], check=True)
    with zipfile.ZipFile(next(output.glob("*.whl"))) as wheel:
        return wheel.namelist()


def test_build_neither_reads_nor_leaves_modules_in_the_clone(tmp_path: Path) -> None:
    source = copy_of_project(tmp_path / "source")
    stale = source / "build/lib/waypost/of_another_commit.py"
    stale.parent.mkdir(parents=True)
    stale.touch()

    files = files_of_wheel(source, tmp_path / "wheels")

    assert {"waypost/simple/__init__.py", "waypost.pth"} <= set(files)
    assert "waypost/of_another_commit.py" not in files
    assert list((source / "build").rglob("*.py")) == [stale]
