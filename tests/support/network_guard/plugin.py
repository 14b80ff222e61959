"""Fail every test that tries to send traffic to another machine."""

import contextlib
import os
import tempfile
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import IO

import pytest

from tests.support.network_guard import sitecustomize as guard

_FOLDER = pytest.StashKey[Path]()
_LOG = pytest.StashKey[IO[str]]()


def pytest_configure(config: pytest.Config) -> None:
    """Install the guard in this process and in its Python subprocesses."""
    # On Windows, other processes could not open a NamedTemporaryFile.
    folder = tempfile.TemporaryDirectory(prefix="network-guard-")
    config.add_cleanup(folder.cleanup)
    config.stash[_FOLDER] = Path(folder.name)
    open_log(config)
    os.environ[guard.NAMESPACE_VARIABLE] = guard.network_namespace()
    paths = [str(Path(__file__).parent), os.environ.get("PYTHONPATH")]
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    guard.install()
    config.addinivalue_line(
        "markers", "blocked_hosts(*hosts): expects the network guard to block these hosts"
    )


def open_log(config: pytest.Config) -> None:
    """Give this process and its subprocesses their own log of blocked attempts."""
    log = (config.stash[_FOLDER] / str(os.getpid())).open("a+", encoding="utf-8")
    if _LOG in config.stash:  # A forked worker also reports the attempts during the collection.
        log.write(Path(config.stash[_LOG].name).read_text(encoding="utf-8"))
        log.seek(0)
    config.stash[_LOG] = log
    config.add_cleanup(log.close)
    os.environ[guard.LOG_VARIABLE] = log.name


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None]:
    """Report the attempts that the guard blocked during a test or its fixtures."""
    try:
        yield
    finally:
        lines = dict.fromkeys(item.config.stash[_LOG].readlines())
    expected = [host for mark in item.iter_markers("blocked_hosts") for host in mark.args]
    attempts = [line for line in lines if not any(f" {host} " in line for host in expected)]
    if attempts:
        pytest.fail(
            "The test tried to reach another machine. Use a 127.x.y.z address, or a name under "
            f".invalid if the lookup should fail.\n{''.join(attempts)}",
            pytrace=False,
        )


def guard_environment(*python_path: Path) -> dict[str, str]:
    """Return the variables that guard a subprocess with a custom environment or import path."""
    # Keep the inherited path, or the subprocess could import a different copy of Waypost.
    paths = [*map(str, (Path(__file__).parent, *python_path)), os.environ.get("PYTHONPATH")]
    names = (guard.LOG_VARIABLE, guard.NAMESPACE_VARIABLE)
    return {name: os.environ.get(name, "") for name in names} | {
        "PYTHONPATH": os.pathsep.join(filter(None, paths))
    }


@contextlib.contextmanager
def allow_downloads() -> Iterator[None]:
    """Start subprocesses without the guard, so that package installers can reach their index."""
    log_path = os.environ.pop(guard.LOG_VARIABLE, "")
    try:
        yield
    finally:
        os.environ[guard.LOG_VARIABLE] = log_path
