"""The file locks through which the workers of one server share an instance."""

import sys
from collections.abc import Iterator
from pathlib import Path
from subprocess import PIPE

import pytest

from tests.support.processes import Process
from waypost.integrations._inbound.workers import SharedInstance, SharingWorker

# The locks belong to a process, so the other worker needs its own.
REGISTRAR = """
import os, pathlib, sys
from waypost.integrations._inbound.workers import SharedInstance, SharingWorker

worker = SharingWorker(pathlib.Path(sys.argv[1]))
assert worker.become_registrar()
worker.note(SharedInstance("web-1", 7, os.getpid()))
print("registered", flush=True)
for line in sys.stdin:
    worker.set_able(line.strip() == "able")
    print("done", flush=True)
"""


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "workers"


@pytest.fixture
def registrar(path: Path) -> Iterator[Process]:
    with Process([sys.executable, "-c", REGISTRAR, str(path)], stdin=PIPE) as process:
        assert process.read_line() == "registered"
        yield process


def test_worker_takes_over_the_instance_of_a_killed_registrar(
    path: Path, registrar: Process
) -> None:
    worker = SharingWorker(path)
    instance = worker.read()
    assert instance is not None
    assert (instance.id, instance.incarnation) == ("web-1", 7)
    assert not worker.become_registrar()

    registrar.kill()

    assert worker.become_registrar()
    assert worker.read() == instance
    assert not worker.others_serve()
    worker.close()


def test_new_server_ignores_the_instance_of_a_killed_one(path: Path, registrar: Process) -> None:
    registrar.kill()

    worker = SharingWorker(path)

    assert worker.read() is None
    worker.close()


def test_worker_sees_whether_another_can_respond(path: Path, registrar: Process) -> None:
    worker = SharingWorker(path)
    worker.set_able(False)

    for state in ("unable", "able"):
        registrar.write_line(state)
        registrar.read_line()
        assert worker.others_are_able() == (state == "able")
    worker.close()


def test_file_remains_while_another_worker_serves(path: Path, registrar: Process) -> None:
    worker = SharingWorker(path)
    worker.note(None)

    assert worker.others_serve()
    worker.close()

    assert registrar.is_running
    assert path.exists()


@pytest.mark.parametrize("instance", [None, SharedInstance("web-1", 7, 1)])
def test_last_worker_deletes_the_file_unless_it_names_an_instance(
    path: Path, instance: SharedInstance | None
) -> None:
    worker = SharingWorker(path)
    worker.note(instance)

    worker.close()

    assert path.exists() == (instance is not None)
