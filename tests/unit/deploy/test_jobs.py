"""Tests for the number of times that ``waypost deploy`` runs a one-time job."""

import pytest

from tests.unit.deploy.fleet import Fleet
from tests.unit.deploy.outcomes import started
from tests.unit.deploy.tables import job


@pytest.mark.parametrize(
    ("old", "new", "runs"),
    [
        (job("migrate"), job("migrate"), ["migrate"]),
        (job("migrate", version="1"), job("migrate", version="2"), ["migrate"]),
        (job("migrate", version="1"), job("migrate", version="1", command="true again"), []),
        (job("migrate", "m2", version="1"), job("migrate", "m1", version="1"), []),
    ],
    ids=["no version", "new version", "new command", "moved"],
)
def test_job_runs_once_for_each_release_or_version(
    fleet: Fleet, old: str, new: str, runs: list[str]
) -> None:
    fleet.install("r1", old)

    fleet.install("r2", new)

    assert started(fleet) == runs


def test_new_secret_does_not_repeat_a_job(fleet: Fleet) -> None:
    text = job("migrate", **{"env.A": "$A"})
    fleet.release("r1", text, env="A=1")
    assert fleet.deploy("r1")
    fleet.release("r1", text, env="A=2")

    assert fleet.deploy("r1")

    assert started(fleet) == []


@pytest.mark.parametrize(("version", "runs"), [("1", []), ("2", ["migrate"])])
def test_version_of_a_job_may_be_a_variable(fleet: Fleet, version: str, runs: list[str]) -> None:
    fleet.release("r1", job("migrate", version="$SCHEMA"), env="SCHEMA=1")
    assert fleet.deploy("r1")
    fleet.release("r2", job("migrate", version="$SCHEMA"), env=f"SCHEMA={version}")

    assert fleet.deploy("r2")

    assert started(fleet) == runs


def test_loss_of_its_machine_does_not_repeat_a_job(fleet: Fleet) -> None:
    fleet.install("r1", job("migrate", "m2"))
    fleet.m2.cut_power()

    fleet.install("r1", job("migrate", "m1"), "m1")

    assert started(fleet) == []


def test_job_on_several_machines_runs_on_a_new_one(fleet: Fleet) -> None:
    fleet.install("r1", job("migrate", "all"), "m1")

    assert fleet.deploy("r1")

    assert fleet.events == ["start migrate r1 m2", "stop migrate r1 m2", "apply"]


@pytest.mark.parametrize("machine", ["m1", "m2"])
def test_success_that_only_its_machine_knows_counts(fleet: Fleet, machine: str) -> None:
    fleet.release("r1", job("migrate", machine))
    fleet.after[f"stop migrate r1 {machine}"] = fleet.kill
    assert not fleet.deploy("r1")

    assert fleet.deploy("r1")

    assert fleet.output[0] == "migrate r1: done before."


def test_machine_with_a_node_may_report_the_success_of_a_job_that_moves(fleet: Fleet) -> None:
    fleet.release("r1", job("migrate", "m1"))
    fleet.after["stop migrate r1 m1"] = fleet.kill
    assert not fleet.deploy("r1")

    fleet.install("r1", job("migrate", "m2"))

    assert started(fleet) == []


def test_success_that_only_a_copy_knows_counts(fleet: Fleet) -> None:
    fleet.release("r1", job("migrate", "m2"))
    fleet.after["start migrate r1 m2"] = lambda: fleet.registry.failing.add("write record")
    assert not fleet.deploy("r1")
    fleet.registry.failing.clear()
    fleet.m2.cut_power()

    fleet.install("r1", job("migrate", "m1"), "m1")

    assert started(fleet) == []


def test_job_for_all_machines_runs_on_the_only_one_that_is_left(fleet: Fleet) -> None:
    fleet.m2.has_node = True
    fleet.m2.grants = None
    fleet.install("r1", job("migrate", "all"), "m2")

    assert fleet.deploy("r1", "m1")

    assert started(fleet) == ["migrate"]


@pytest.mark.parametrize("mode", ["", "slow"], ids=["succeeded", "running"])
def test_new_secret_does_not_repeat_an_interrupted_job(fleet: Fleet, mode: str) -> None:
    text = job("migrate", **{"env.PASSWORD": "$PASSWORD"})
    fleet.release("r1", text, env="PASSWORD=old", migrate=mode)
    fleet.after["start migrate r1 m1"] = fleet.kill
    assert not fleet.deploy("r1")
    fleet.release("r1", text, env="PASSWORD=new")

    assert fleet.deploy("r1")

    assert started(fleet) == []
