"""The file locks through which the workers of one server share an instance."""

import sys
from collections.abc import Iterator
from pathlib import Path
from subprocess import PIPE

import pytest

from tests.support.processes import Process
from waypost._client.lifecycle.workers import SharedInstance, SharingWorker

pytestmark = pytest.mark.slow

# The locks belong to a process, so the other worker needs its own.
OWNER = """
import os, pathlib, sys
from waypost._client.lifecycle.workers import SharedInstance, SharingWorker

worker = SharingWorker(pathlib.Path(sys.argv[1]))
assert worker.become_registrar()
worker.note(SharedInstance("web-1", 7, os.getpid()))
print("registered", flush=True)
sys.stdin.read()
"""


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "workers"


@pytest.fixture
def owner(path: Path) -> Iterator[Process]:
    with Process([sys.executable, "-c", OWNER, str(path)], stdin=PIPE) as process:
        assert process.read_line() == "registered"
        yield process


def test_worker_takes_over_the_instance_of_a_killed_owner(path: Path, owner: Process) -> None:
    worker = SharingWorker(path)
    instance = worker.read()
    assert instance is not None
    assert (instance.id, instance.incarnation) == ("web-1", 7)
    assert not worker.become_registrar()

    owner.kill()

    assert worker.become_registrar()
    assert worker.read() == instance
    assert not worker.others_serve()
    worker.close()


def test_new_server_ignores_the_instance_of_a_killed_one(path: Path, owner: Process) -> None:
    owner.kill()

    worker = SharingWorker(path)

    assert worker.read() is None
    worker.close()


def test_file_remains_while_another_worker_serves(path: Path, owner: Process) -> None:
    worker = SharingWorker(path)
    worker.note(None)

    assert worker.others_serve()
    worker.close()

    assert owner.is_running
    assert path.exists()


@pytest.mark.parametrize("instance", [None, SharedInstance("web-1", 7, 1)])
def test_last_worker_deletes_the_file_unless_it_names_an_instance(
    path: Path, instance: SharedInstance | None
) -> None:
    worker = SharingWorker(path)
    worker.note(instance)

    worker.close()

    assert path.exists() == (instance is not None)
