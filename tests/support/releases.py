"""Install the earlier releases of Waypost from the repository's history.

A release runs with the libraries of the current environment, so installing it needs no network.
Only ``libraries_for`` downloads, once.
"""

import compileall
import io
import os
import site
import subprocess
import sys
import sysconfig
import tarfile
import venv
from pathlib import Path
from typing import Final

from tests.support.downloads import cached
from tests.support.paths import ROOT

RELEASES: Final = (
    "0980581111904402f6e5bc8e8e6bd53666eb016c",  # 1.0.0
    "5aa4e6463a50d6276f253d2a6ae3c7ce41e40cb1",  # 1.0.0
    "910f99e7261ee90ee41de5aa44acb08f3baf35ed",  # 1.1.0
    "02336d4453e65205e5f54e887388411e17ba4b93",  # 1.2.0
)
"""The commit of each earlier release, oldest first. This build must open what they have stored."""
PREVIOUS: Final = RELEASES[-1]
"""The only release whose nodes must run beside this build, at its newest cluster version."""
CLIENTS: Final = RELEASES[1:]
"""The releases whose clients must work with this build: all but the first."""
V1_1: Final = RELEASES[2]
"""The last release that runs on Debian's Python, and that has no package ``_base``."""


def is_before_1_2(commit: str) -> bool:
    return RELEASES.index(commit) <= RELEASES.index(V1_1)


def protocol_package(commit: str) -> str:
    """Return the name that ``waypost._base.protocol`` has in a release."""
    return "waypost._protocol" if is_before_1_2(commit) else "waypost._base.protocol"


def short(commit: str) -> str:
    """Return the name of a release in the ids of tests and the paths of samples."""
    return commit[:8]


def git(commit: str, *arguments: str) -> bytes:
    """Run a Git command that reads a release's commit, and return its output."""
    command = ["git", "-c", f"safe.directory={ROOT}", "-C", str(ROOT)]
    found = subprocess.run([*command, "cat-file", "-e", commit], capture_output=True, check=False)
    assert found.returncode == 0, (
        f"The repository lacks the release {short(commit)}. Run the tests in a Git clone, and "
        "fetch its history with 'git fetch --unshallow'."
    )
    return subprocess.run([*command, *arguments], stdout=subprocess.PIPE, check=True).stdout


def installed(commit: str) -> Path:
    """Return a directory with the ``waypost/`` and ``waypost.pth`` of a release's wheel."""
    # A cached copy must not hide that the history is missing.
    full_commit = git(commit, "rev-parse", commit).decode().strip()

    def install(directory: Path) -> None:
        archive = git(commit, "archive", f"{commit}:src")
        with tarfile.open(fileobj=io.BytesIO(archive)) as files:
            files.extractall(directory)
        protocol = directory.joinpath(*protocol_package(commit).split("."))
        (protocol / "commit.txt").write_text(f"{full_commit[:8]}\n")
        compileall.compile_dir(directory, quiet=1)
        _share(directory)

    return cached(["release", full_commit, sys.version], install)


def python(commit: str) -> str:
    """Return an interpreter in which ``import waypost`` imports a release.

    It needs no environment variable, so the processes that the release starts run the release too.
    """
    package = installed(commit)
    libraries = site.getsitepackages()

    def create(directory: Path) -> None:
        venv.create(directory, with_pip=False, symlinks=True)
        packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(directory)}))
        # The release must precede this build, wherever $PYTHONPATH or the libraries have that.
        lines = [f"import sys; sys.path.insert(0, {str(package)!r})", *libraries]
        lines.append((package / "waypost.pth").read_text())
        (packages / "waypost.pth").write_text("\n".join(lines))
        _share(directory)

    return str(cached([str(package), sys.executable, *libraries], create) / "bin/python")


def libraries_for(commit: str, interpreter: str) -> Path:
    """Return a directory with the libraries that a release has locked, for another Python."""

    def install(directory: Path) -> None:
        (locked := directory / "locked.txt").write_bytes(lock)
        pip = [sys.executable, "-m", "pip", "--python", interpreter, "install", "--quiet"]
        subprocess.run([*pip, "--no-deps", "--target", directory, "-r", locked], check=True)
        _share(directory)

    lock = git(commit, "show", f"{commit}:requirements/image.txt")
    version = subprocess.check_output([interpreter, "-VV"], text=True)
    return cached(["libraries", commit, version], install)


def command(commit: str) -> list[str]:
    """Return the command that runs a release's ``waypost``."""
    return [python(commit), "-P", "-m", "waypost"]


def cluster_version(commit: str) -> int:
    """Return the highest cluster version that a release supports."""
    source = f"from {protocol_package(commit)}.versions import NEWEST; print(NEWEST)"
    return int(subprocess.check_output([python(commit), "-P", "-c", source]))


def environment(commit: str) -> dict[str, str]:
    """Return the variables with which the current interpreter imports a release."""
    paths = [str(installed(commit)), *filter(None, [os.environ.get("PYTHONPATH")])]
    return {"PYTHONPATH": os.pathsep.join(paths)}


def _share(directory: Path) -> None:
    """Let all users read a directory, because deployed programs run under their own users."""
    subprocess.run(["chmod", "-R", "a+rX", directory], check=True)
