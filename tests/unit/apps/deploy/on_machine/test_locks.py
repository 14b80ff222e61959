"""Tests for the locks that keep the deploys of one application apart."""

import os
import sys
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.host import Host
from tests.unit.apps.deploy.tables import service
from waypost._apps.deploy.on_machine import locks
from waypost._apps.deploy.on_machine.locks import ApplicationLock
from waypost._apps.deploy.on_machine.machine import Machine
from waypost._apps.file import program_checks
from waypost.errors import Rejected

HOLDER = "r0 by bob, since noon"


def test_second_deploy_learns_who_holds_the_lock(fleet: Fleet) -> None:
    fleet.release("r1", service("api"))
    fleet.on_sleep = lambda: os.utime(fleet.m2.lock_file, (fleet.now_s, fleet.now_s))

    with _locked(fleet.m2), pytest.raises(Rejected, match=f"of shop is running: {HOLDER}"):
        fleet.deploy("r1")

    assert fleet.elapsed_s < 1
    assert fleet.m1.operations == []


def test_heartbeat_of_the_command_reaches_the_lock(fleet: Fleet) -> None:
    machine = Machine("m1", fleet.m1.root)
    machine.open_release(str(fleet.release("r1", service("api"))))
    machine.lock("r1 by ann")
    os.utime(fleet.m1.lock_file, (0, 0))

    machine.note_heartbeat()
    machine.close()

    assert fleet.m1.lock_file.stat().st_mtime > 0


def test_deploy_waits_for_the_cleanup_of_a_killed_one(
    fleet: Fleet, capsys: pytest.CaptureFixture[str]
) -> None:
    fleet.release("r1", service("api"))

    with _locked(fleet.m2) as lock:

        def clean_up() -> None:
            os.utime(fleet.m2.lock_file, (1, 1))  # One heartbeat was still on its way.
            if fleet.now_s == 5:
                lock.release()

        fleet.on_sleep = clean_up
        assert fleet.deploy("r1")

    assert fleet.times_s["start api r1 m1"] == 5
    assert capsys.readouterr().err == (
        f"waypost: m2: Waiting for an interrupted deploy to end ({HOLDER}).\n"
    )
    assert fleet.m2.lock_file.read_text() == "r1 by ann, since noon"


def test_wait_for_a_cleanup_has_an_end(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks, "_CLEANUP_S", 2)
    fleet.release("r1", service("api"))

    with _locked(fleet.m1), pytest.raises(Rejected, match=HOLDER):
        fleet.deploy("r1")

    assert fleet.elapsed_s == 2.25


def test_machines_are_locked_in_the_order_of_their_names(fleet: Fleet) -> None:
    fleet.release("r1", service("api"))
    fleet.on_sleep = lambda: os.utime(fleet.m1.lock_file, (fleet.now_s, fleet.now_s))

    with _locked(fleet.m1), pytest.raises(Rejected, match=HOLDER):
        fleet.deploy("r1", "m2 m1")

    assert not fleet.m2.lock_file.exists()


def test_another_application_does_not_block_a_deploy(fleet: Fleet) -> None:
    with _locked(fleet.m1, "blog"):
        fleet.install("r1", service("api"))

    assert fleet.elapsed_s == 0


def test_dry_run_does_not_wait_for_a_deploy(fleet: Fleet) -> None:
    fleet.release("r1", service("api"))

    with _locked(fleet.m1):
        assert fleet.deploy("r1", is_dry=True)


def test_canary_locks_only_its_application(fleet: Fleet) -> None:
    def check_locks() -> None:
        assert _is_locked(fleet.m1.lock_file)
        assert not _is_locked(fleet.m1.lock_file.with_name("machine"))

    fleet.release("r1", service("api"), api="canary")
    fleet.on_sleep = check_locks

    assert fleet.deploy("r1")

    assert fleet.elapsed_s > 0
    assert not _is_locked(fleet.m1.lock_file)


def test_whole_machine_is_locked_while_a_port_is_assigned(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    def is_in_use(_: int) -> bool:
        assert _is_locked(fleet.m1.lock_file.with_name("machine"))
        return False

    monkeypatch.setattr(program_checks, "is_in_use", is_in_use)

    fleet.install("r1", service("api"))

    assert fleet.m1.values("*.service", "Environment")[-1] == "PORT=20000"


@contextmanager
def _locked(host: Host, source: str = "shop") -> Generator[ApplicationLock]:
    """Hold a machine's lock, as another deploy does."""
    lock = ApplicationLock(host.root, source)
    lock.acquire("r0 by bob", host.name)
    try:
        yield lock
    finally:
        lock.release()


def _is_locked(path: Path) -> bool:
    assert sys.platform != "win32"
    import fcntl

    with path.open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False
