"""The state that the client's threads share, on a free-threaded CPython."""

import os
import shutil
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import pytest

import waypost
from tests.support.downloads import cached, conda_environment
from tests.support.network_guard.plugin import allow_downloads
from waypost.testing._registry import TemporaryRegistry

pytestmark = pytest.mark.outside_gate("It downloads or compiles third-party programs.")

PACKAGE = "python-freethreading=3.15"


@pytest.mark.parametrize("scenario", ["calls", "http", "requests"])
def test_threads_lose_no_count(
    scenario: str, waypost_registry: TemporaryRegistry, python: tuple[Path, Path]
) -> None:
    program, packages = python
    path = os.pathsep.join(map(str, (packages, Path(waypost.__file__).parents[1])))
    env = os.environ | {"PYTHONPATH": path, "WAYPOST": waypost_registry.address}

    subprocess.run([program, Path(__file__).with_name("races.py"), scenario], env=env, check=True)


@pytest.fixture(scope="module")
def python() -> tuple[Path, Path]:
    """The interpreter, and the directory of its packages."""
    search = ["micromamba", "search", "--json", "--channel", "conda-forge", PACKAGE]
    with allow_downloads():
        if shutil.which("micromamba") and b'"version"' not in subprocess.check_output(search):
            pytest.skip("conda-forge has no free-threaded Python 3.15 yet")

    program = conda_environment(PACKAGE) / "bin/python"
    pins = [f"{name}=={version(name)}" for name in ("msgspec", "urllib3")]

    def install(directory: Path) -> None:
        pip = [sys.executable, "-m", "pip", "--python", str(program)]
        subprocess.run([*pip, "install", "--quiet", "--target", directory, *pins], check=True)

    return program, cached([str(program), *pins], install)
