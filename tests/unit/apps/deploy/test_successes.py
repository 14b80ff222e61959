"""Tests for the success of a job whose deploy was interrupted, which only its machine knows."""

import errno
import re

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.host import SLOW_S
from tests.unit.apps.deploy.outcomes import started
from tests.unit.apps.deploy.tables import job, worker
from waypost._apps.deploy.operate.inventory import programs_on
from waypost._apps.deploy.operate.one_off_unit import start_command
from waypost._apps.deploy.successes import Successes

pytestmark = pytest.mark.slow

CREDIT = job("credit", version="1")


def interrupt(fleet: Fleet, text: str = CREDIT, mode: str = "slow", restart: str = "") -> None:
    """Kill the deploy of r1 once its job has started on m1."""
    fleet.release("r1", text, credit=mode)
    for label in "1", "r1":
        fleet.after[f"start credit {label} m1"] = fleet.kill
    assert not fleet.deploy("r1", "m1", restart=restart)
    fleet.after.clear()


def succeed_unwatched(fleet: Fleet, text: str = CREDIT, restart: str = "") -> None:
    interrupt(fleet, text, restart=restart)
    fleet.sleep(SLOW_S)
    fleet.m1.boot()


def stored(fleet: Fleet) -> list[str]:
    return sorted(fleet.plain(file.name) for file in fleet.m1.private.glob("runs/*"))


def make_unit_old(fleet: Fleet) -> None:
    """Turn the job's unit into that of Waypost 1.2."""
    (file,) = fleet.m1.units.glob("shop-credit@*")
    file.write_text(re.sub(r"ExecStartPost=.*\n", "", file.read_text()))
    fleet.m1.run("systemctl", "daemon-reload")
    (fleet.m1.private / f"runs/{file.name}.pending").unlink()


@pytest.mark.parametrize("text", [CREDIT, job("credit"), job("credit", replicas=2)])
def test_success_outlasts_a_reboot(fleet: Fleet, text: str) -> None:
    succeed_unwatched(fleet, text)

    assert fleet.deploy("r1")

    assert started(fleet) == []
    assert stored(fleet) == []
    assert list(fleet.m1.units.glob("*.service")) == []


@pytest.mark.parametrize("mode", ["slow", "crash"])
def test_run_without_a_success_is_repeated(fleet: Fleet, mode: str) -> None:
    interrupt(fleet, mode=mode)
    fleet.m1.boot()
    fleet.release("r1", CREDIT, credit="")

    assert fleet.deploy("r1")

    assert started(fleet) == ["credit"]
    assert stored(fleet) == []


def test_restart_repeats_the_job_each_time(fleet: Fleet) -> None:
    succeed_unwatched(fleet)
    succeed_unwatched(fleet, restart="credit")

    assert fleet.deploy("r1", restart="credit")

    assert started(fleet) == ["credit"]
    assert stored(fleet) == []


def test_success_of_a_version_outlasts_other_versions_and_a_removal(fleet: Fleet) -> None:
    succeed_unwatched(fleet)
    fleet.install("r2", job("credit", version="2"))
    assert fleet.deploy("r2", remove=True)

    fleet.install("r3", CREDIT)

    assert started(fleet) == []
    assert "If its work is gone since the removal, add --restart credit" in " ".join(fleet.output)

    assert fleet.deploy("r3", restart="credit")

    assert started(fleet) == ["credit"]
    assert stored(fleet) == []


@pytest.mark.parametrize("is_trusted", [True, False])
def test_success_on_a_trusted_machine_counts_after_a_move(fleet: Fleet, is_trusted: bool) -> None:
    old, new = ("m1", "m2") if is_trusted else ("m2", "m1")
    fleet.m2.grants = ("credit",)
    fleet.release("r1", job("credit", old, version="1"), credit="slow")
    fleet.after[f"start credit 1 {old}"] = fleet.kill
    assert not fleet.deploy("r1")
    fleet.after.clear()
    fleet.sleep(SLOW_S)

    fleet.install("r2", job("credit", new, version="1"))

    assert started(fleet) == ([] if is_trusted else ["credit"])


@pytest.mark.parametrize("text", [job("credit"), worker("mail")])
def test_removal_deletes_the_success_of_a_release(fleet: Fleet, text: str) -> None:
    succeed_unwatched(fleet, job("credit"))
    fleet.install("r2", text)

    assert fleet.deploy("r2", remove=True)

    assert stored(fleet) == []


def test_copy_of_the_machine_needs_its_own_run(fleet: Fleet) -> None:
    fleet.install("r0", worker("mail"), "m1")
    fleet.m2.grants = ("credit",)
    succeed_unwatched(fleet, worker("mail") + job("credit", "all", version="1"))
    fleet.m2.become_copy_of(fleet.m1)
    fleet.m2.boot()

    assert fleet.deploy("r1"), fleet.output

    assert [event for event in fleet.events if "start credit" in event] == ["start credit 1 m2"]


def test_success_of_an_old_unit_counts_and_is_stored(fleet: Fleet) -> None:
    interrupt(fleet)
    make_unit_old(fleet)
    fleet.sleep(SLOW_S)
    fleet.install("r2", worker("mail"))
    fleet.m1.boot()

    fleet.install("r3", CREDIT)

    assert started(fleet) == []


def test_old_unit_stays_if_its_success_cannot_be_stored(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    interrupt(fleet)
    make_unit_old(fleet)
    fleet.sleep(SLOW_S)
    monkeypatch.setattr(Successes, "add", fail)

    assert fleet.deploy("r1")

    assert started(fleet) == []


def test_command_of_exec_is_no_success(fleet: Fleet) -> None:
    fleet.install("r1", CREDIT)
    [program] = programs_on(fleet.m1.root)

    command = start_command(fleet.m1.root, program, "shop-credit@exec-1.service", "/run/socket")

    assert "ExecStartPost" not in " ".join(command)
