"""The state that the client's threads share, on a free-threaded CPython."""

import os
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import pytest

import waypost
from tests.support.downloads import cached, conda_environment
from waypost.testing._registry import TemporaryRegistry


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
    program = conda_environment("python-freethreading=3.14") / "bin/python"
    pins = [f"{name}=={version(name)}" for name in ("msgspec", "urllib3")]

    def install(directory: Path) -> None:
        pip = [sys.executable, "-m", "pip", "--python", str(program)]
        subprocess.run([*pip, "install", "--quiet", "--target", directory, *pins], check=True)

    return program, cached([str(program), *pins], install)
