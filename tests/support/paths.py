"""Paths in the repository."""

import shutil
from pathlib import Path

ROOT = Path(__file__).parents[2]
SAMPLES = ROOT / "tests/support/samples"


def copy_of_project(target: Path) -> Path:
    """Copy the files that pip needs to build the package, and return ``target``."""
    shutil.copytree(ROOT / "src/waypost", target / "src/waypost")
    for name in "pyproject.toml", "setup.py", "MANIFEST.in", "README.md", "LICENSE":
        shutil.copy(ROOT / name, target)
    shutil.copy(ROOT / "src/waypost.pth", target / "src")
    return target
