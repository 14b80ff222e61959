"""Build the sdist and the wheel in dist/, and test each in a clean environment.

    make dist

The wheel is built from the sdist, which shows that the sdist is complete.
"""

import shutil
import sys
import tempfile
from pathlib import Path

from tests.floors import ROOT, create_environment, run

DIST = ROOT / "dist"
LOCK = ROOT / "requirements/dev.txt"
BUILD = (sys.executable, "-m", "build", "--quiet", "--outdir", DIST)


def smoke_test(package: Path, directory: Path) -> None:
    python = create_environment(directory)
    pip = (sys.executable, "-m", "pip", "--python", python)
    options = ("--quiet", "--no-compile", "--constraint", LOCK)
    run(*pip, "install", *options, f"{package}[server]")
    # Neither the script nor its node may import the checkout instead of the installed package.
    run(python, "-I", ROOT / "tests/smoke.py", PYTHONPATH="")


def main(directory: Path) -> None:
    # Setuptools would add the files that an old egg-info directory lists.
    for stale in (DIST, ROOT / "src/waypost.egg-info"):
        shutil.rmtree(stale, ignore_errors=True)
    run(*BUILD)
    packages = sorted(DIST.iterdir())
    assert any(path.name.endswith("-py3-none-any.whl") for path in packages), packages
    run(sys.executable, "-m", "twine", "check", "--strict", *packages)
    for package in packages:
        smoke_test(package, directory / package.name)
    print("Built and tested:", *(path.relative_to(ROOT) for path in packages), sep="\n  ")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(Path(temporary))
