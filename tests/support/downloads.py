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
import venv
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from tests.support.network_guard.plugin import allow_downloads


def installed(name: str, package: str) -> str:
    """Return the path of a program from a Debian package."""
    path = shutil.which(name) or shutil.which(name, path="/usr/sbin")
    assert path is not None, f"{name} is not installed. Run 'apt-get install {package}'."
    return path


def cached(pins: Sequence[str], fill: Callable[[Path], None]) -> Path:
    """Return the directory that ``fill`` has filled for these pinned versions."""
    home = Path(os.environ.get("XDG_CACHE_HOME", "~/.cache")).expanduser() / "waypost-tests"
    home.mkdir(parents=True, exist_ok=True)
    directory = home / hashlib.sha256("\n".join(pins).encode()).hexdigest()[:16]
    with (home / f"{directory.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not directory.exists():
            partial = directory.with_suffix(".partial")
            shutil.rmtree(partial, ignore_errors=True)
            partial.mkdir()
            with allow_downloads():
                fill(partial)
            partial.rename(directory)
    return directory


def from_conda(program: str, package: str) -> str:
    """Return the path of a program. Install its conda-forge package if it is not on ``$PATH``."""
    return shutil.which(program) or str(conda_environment(package) / "bin" / program)


def docker_compose() -> str:
    """Return the path of a current Compose. Debian 12's has the same name, but is version 1."""
    return str(conda_environment("docker-compose") / "bin/docker-compose")


def conda_environment(package: str) -> Path:
    """Install a conda-forge package, and return the directory of its environment."""
    if not shutil.which("micromamba"):
        pytest.skip(f"needs micromamba to install {package}")

    def install(directory: Path) -> None:
        command = [
            "micromamba",
            "create",
            "-qy",
            "-p",
            directory / "env",
            "-c",
            "conda-forge",
            package,
        ]
        subprocess.run(command, check=True)

    return cached([package], install) / "env"


def from_pypi(*requirements: str) -> Path:
    """Return a directory for ``$PYTHONPATH`` that contains these packages, and their ``bin``."""

    def install(directory: Path) -> None:
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-warn-conflicts"]
        subprocess.run([*pip, "--target", directory, *requirements], check=True)

    return cached([sys.executable, *requirements], install)


def python_with(package: str) -> str:
    """Return the interpreter of an environment that has only this package."""

    def install(directory: Path) -> None:
        venv.create(directory, with_pip=False, symlinks=True)
        pip = [sys.executable, "-m", "pip", "--python", directory / "bin/python"]
        subprocess.run([*pip, "install", "--quiet", package], check=True)

    return str(cached((package, sys.version), install) / "bin/python")


def from_npm(*packages: str) -> Path:
    """Return a directory whose ``node_modules`` contains these packages."""

    def install(directory: Path) -> None:
        (directory / "package.json").write_text('{"private": true}')
        npm = [installed("npm", "npm"), "install", "--no-audit", "--ignore-scripts", "--silent"]
        subprocess.run([*npm, *packages], cwd=directory, check=True)

    return cached(packages, install)


def node_command(directory: Path, script: Path, *packages: str) -> list[str]:
    """Copy a script to a directory in which it finds the npm packages, and return its command."""
    directory.mkdir(exist_ok=True)
    (directory / "node_modules").symlink_to(from_npm(*packages) / "node_modules")
    return [installed("node", "nodejs"), str(shutil.copy(script, directory))]


def go_program(source: Path, *modules: str) -> str:
    """Compile a Go file with these versions of its modules, and return the program's path."""

    def build(directory: Path) -> None:
        shutil.copy(source, directory)
        _build_go(directory, ".", modules)

    return str(cached([source.read_text(), *modules], build) / "program")


def from_go(package: str, module: str) -> str:
    """Compile a command that is part of a Go module, and return the program's path."""

    def build(directory: Path) -> None:
        _build_go(directory, package, [module])

    return str(cached([package, module], build) / "program")


def _build_go(directory: Path, package: str, modules: Sequence[str]) -> None:
    for step in (
        ["mod", "init", "program"],
        ["get", *modules],
        ["build", "-mod=mod", "-o", "program", package],
    ):
        subprocess.run([installed("go", "golang-go"), *step], cwd=directory, check=True)


def java_class_path(pom: Path, *sources: Path) -> str:
    """Compile sources against the dependencies in a Maven file, and return the class path."""

    def build(directory: Path) -> None:
        shutil.copy(pom, directory)
        mvn, javac = installed("mvn", "maven"), installed("javac", "default-jdk-headless")
        for command in (
            [mvn, "-q", "-B", "dependency:copy-dependencies", "-DoutputDirectory=."],
            [javac, "-proc:none", "-cp", "*:.", "-d", ".", *sources],
        ):
            subprocess.run(command, cwd=directory, check=True)

    directory = cached([path.read_text() for path in (pom, *sources)], build)
    return f"{directory}/*:{directory}"
