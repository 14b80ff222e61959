"""Environments of Debian's Python, which is too old for this version of Waypost."""

import subprocess
import sys
from pathlib import Path

from tests.support.downloads import cached

PYTHON = "/usr/bin/python3"


def environment_with(*requirements: str) -> Path:
    """Return a virtual environment that has these packages."""

    def install(directory: Path) -> None:
        uv = sys.executable, "-m", "uv", "--quiet"
        # The cache renames the directory, which would break ordinary scripts.
        subprocess.run([*uv, "venv", "--relocatable", "--python", PYTHON, directory], check=True)
        subprocess.run([*uv, "pip", "install", "--python", directory, *requirements], check=True)

    return cached([str(Path(PYTHON).resolve()), *requirements], install)
