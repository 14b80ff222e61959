"""Tests for the number of times that ``waypost deploy`` runs a job, and for runs that hang."""

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.outcomes import started
from tests.unit.apps.deploy.tables import job, timer, worker
from waypost.errors import Rejected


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


def start_run(fleet: Fleet, release: str, mode: str) -> str:
    """Start the job "report" on m1 as its timer would, and return its unit."""
    fleet.m1.modes[f"report {release}"] = mode
    (file,) = fleet.m1.units.glob(f"shop-report@{release}-*.service")
    fleet.m1.start(file.name)
    return file.name


@pytest.mark.parametrize(
    ("release", "text", "effect"),
    [
        ("r2", timer("report"), "and holds up the new version"),
        ("r1", timer("report"), "and holds up the next run"),
        ("r2", timer("report", "m2"), "although the job has left that machine"),
        ("r2", timer("other"), "although the job has left that machine"),
    ],
    ids=["replaced", "unchanged", "moved", "removed"],
)
def test_hung_run_is_named_and_left(fleet: Fleet, release: str, text: str, effect: str) -> None:
    fleet.install("r1", timer("report"))
    unit = start_run(fleet, "r1", "hung")

    fleet.install(release, text)

    assert (
        f"Warning: A run of report r1 is still going on m1, {effect}. "
        "If it hangs, run 'systemctl stop shop-report@r1-1.service' there."
    ) in fleet.output
    assert fleet.m1.states[unit] == "activating"


def test_waiting_run_of_a_replaced_schedule_never_starts(fleet: Fleet) -> None:
    fleet.install("r1", timer("report"))
    unit = start_run(fleet, "r1", "queued")

    fleet.install("r2", timer("report"))

    assert unit not in fleet.m1.states
    assert "still going" not in str(fleet.output)


def test_waiting_job_names_the_run_before_it(fleet: Fleet) -> None:
    fleet.install("r1", timer("report"))
    start_run(fleet, "r1", "hung")
    fleet.release("r2", job("report"), report="queued")

    assert fleet.deploy("r2")

    assert fleet.output[0].startswith("[10 s] report r2: A run of report r1 is still going on m1")


@pytest.mark.parametrize(
    ("age_s", "reason"), [(1, "exited with code 124"), (5, "exceeded its timeout of 5s")]
)
def test_timeout_is_the_reason_only_after_that_time(fleet: Fleet, age_s: int, reason: str) -> None:
    fleet.release("r1", job("migrate", timeout="5s"), migrate="code 124")
    fleet.after["start migrate r1 m1"] = lambda: fleet.sleep(age_s)

    assert not fleet.deploy("r1")

    assert f"migrate r1: failed. It {reason} on m1." in fleet.output


@pytest.mark.parametrize("table", [worker("beat", data=True), timer("beat", data=True)])
def test_program_with_data_and_no_version_follows_the_releases(fleet: Fleet, table: str) -> None:
    fleet.install("r1", table)

    fleet.install("r2", table)

    assert fleet.events == ["stop beat r1 m1", "start beat r2 m1", "apply"]


USER = job("user", version="$NAME", **{"env.SECRET": "${PASSWORD:-none}", "env.N": 1})


@pytest.mark.parametrize("old", ["PASSWORD=old", ""])
def test_value_that_a_job_would_miss_is_refused(fleet: Fleet, old: str) -> None:
    fleet.release("r1", USER, env=f"NAME=a\n{old}")
    assert fleet.deploy("r1")
    fleet.release("r1", USER, env="NAME=a\nPASSWORD=new")

    with pytest.raises(Rejected, match=r"user has a new value for SECRET.*--restart user"):
        fleet.deploy("r1")
    assert not fleet.events

    assert fleet.deploy("r1", restart="user")
    assert started(fleet) == ["user"]
    assert fleet.deploy("r1")


def test_new_version_or_a_fixed_one_allows_a_new_value(fleet: Fleet) -> None:
    text = USER + job("seed", version="1", **{"env.SECRET": "$PASSWORD"})
    fleet.release("r1", text, env="NAME=a\nPASSWORD=old")
    assert fleet.deploy("r1")
    fleet.release("r1", text, env="NAME=b\nPASSWORD=new")

    assert fleet.deploy("r1")

    assert started(fleet) == ["user"]


def test_rollback_is_not_refused_for_a_jobs_value(fleet: Fleet) -> None:
    for name in "r1", "r2":
        fleet.release(name, USER, env="NAME=a\nPASSWORD=old")
        assert fleet.deploy(name)
    fleet.release("r1", USER, env="NAME=a\nPASSWORD=new")

    assert fleet.deploy("r1")

    assert started(fleet) == []
