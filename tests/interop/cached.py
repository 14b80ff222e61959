"""Download programs that have no system package, and cache them across test runs.

A cache directory is named after its contents, so each version has its own directory. It appears
only once it is complete. One process fills it while the others wait.
"""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from tests.support.network_guard.plugin import allow_downloads


def cached(pins: Sequence[str], make: Callable[[Path], None]) -> Path:
    """The directory that ``make`` has filled with exactly these."""
    home = Path(os.environ.get("XDG_CACHE_HOME", "~/.cache")).expanduser() / "waypost-tests"
    home.mkdir(parents=True, exist_ok=True)
    place = home / hashlib.sha256("\n".join(pins).encode()).hexdigest()[:16]
    with (home / f"{place.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not place.exists():
            half = place.with_suffix(".half")
            shutil.rmtree(half, ignore_errors=True)
            half.mkdir()
            with allow_downloads():
                make(half)
            half.rename(place)
    return place


def from_conda(program: str, package: str) -> str:
    """Return the path of a program. Install its conda-forge package if it is not on ``$PATH``."""
    if found := shutil.which(program):
        return found
    if not shutil.which("micromamba"):
        pytest.skip(f"needs {program}, or micromamba to install it")

    def install(place: Path) -> None:
        command = ["micromamba", "create", "-qy", "-p", place / "env", "-c", "conda-forge", package]
        subprocess.run(command, check=True)

    return str(cached([package], install) / "env/bin" / program)


def from_pypi(*requirements: str) -> Path:
    """Return a directory for ``$PYTHONPATH`` that contains these packages, and their ``bin``."""

    def install(place: Path) -> None:
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-warn-conflicts"]
        subprocess.run([*pip, "--target", place, *requirements], check=True)

    return cached([sys.executable, *requirements], install)
