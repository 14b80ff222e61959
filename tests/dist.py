"""Build the sdist and the wheels in dist/, and test each in a clean environment.

    make dist

The wheels are built from the sdist, which shows that the sdist is complete.
"""

import shutil
import sys
import tarfile
import tempfile
from pathlib import Path

from tests.floors import ROOT, create_environment, run

DIST = ROOT / "dist"
LOCK = ROOT / "requirements/dev.txt"
BUILD = (sys.executable, "-m", "build", "--quiet", "--outdir", DIST)


def build_wheel(sdist: Path, directory: Path, *, is_pure: bool) -> Path:
    """Build in a new directory, so that the pure wheel cannot inherit a compiled extension."""
    with tarfile.open(sdist) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # new in Python 3.11.4
        archive.extractall(directory)
    (source,) = directory.iterdir()
    run(*BUILD, "--wheel", source, WAYPOST_PURE=str(int(is_pure)))
    (wheel,) = DIST.glob("*-none-any.whl" if is_pure else "*-abi3-*.whl")
    return wheel


def smoke_test(package: Path, directory: Path, build: str) -> None:
    python = create_environment(directory)
    pip = (sys.executable, "-m", "pip", "--python", python)
    options = ("--quiet", "--no-compile", "--constraint", LOCK)
    run(*pip, "install", *options, f"{package}[server]", WAYPOST_PURE="0")
    # Neither the script nor its node may import the checkout instead of the installed package.
    run(python, "-I", ROOT / "tests/smoke.py", build, WAYPOST_PURE="0", PYTHONPATH="")


def main(directory: Path) -> None:
    # Setuptools would add the files that an old egg-info directory lists.
    for stale in (DIST, ROOT / "src/waypost.egg-info"):
        shutil.rmtree(stale, ignore_errors=True)
    run(*BUILD, "--sdist")
    (sdist,) = DIST.glob("*.tar.gz")
    builds = {
        build_wheel(sdist, directory / "pure", is_pure=True): "python",
        build_wheel(sdist, directory / "compiled", is_pure=False): "compiled",
        sdist: "compiled",
    }
    run(sys.executable, "-m", "twine", "check", "--strict", *builds)
    for package, build in builds.items():
        smoke_test(package, directory / package.name, build)
    print("Built and tested:", *(path.relative_to(ROOT) for path in builds), sep="\n  ")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(Path(temporary))
