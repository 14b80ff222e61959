"""Tests for ``waypost deploy --restart``."""

import itertools
import shutil

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.outcomes import may_run, started
from tests.unit.apps.deploy.tables import database, job, service, timer, worker
from waypost.errors import Invalid, Rejected

SECRET = {"env.A": "$A"}


def test_new_replicas_start_beside_the_old_ones_without_a_canary(fleet: Fleet) -> None:
    fleet.install("r1", service("api", "all") + service("web") + job("migrate"))

    assert fleet.deploy("r1", restart="api")

    assert fleet.events == [
        "start api r1.restart1 m1",
        "start api r1.restart1 m2",
        "stop api r1 m1",
        "stop api r1 m2",
        "apply",
    ]
    assert fleet.registry.requests["prepare"] == [[]]
    assert "api r1.restart1: restarted." in fleet.output
    assert may_run(fleet.m2, "api")


def test_each_restart_replaces_the_processes_and_a_plain_deploy_keeps_them(fleet: Fleet) -> None:
    fleet.install("r1", service("api") + worker("mail"))
    assert fleet.deploy("r1", restart="api mail")
    assert fleet.deploy("r1", restart="api")

    assert fleet.deploy("r1")

    assert fleet.events == ["apply"]
    assert fleet.output[:2] == ["api r1.restart2: unchanged.", "mail r1.restart1: unchanged."]


def test_program_with_data_stops_first_and_the_output_says_so(fleet: Fleet) -> None:
    fleet.install("r1", database())

    assert fleet.deploy("r1", restart="db")

    assert fleet.events == ["stop db 7 m1", "start db 7.restart1 m1", "apply"]
    assert "so it stops before it starts again" in fleet.output[0]


def test_failed_restart_leaves_the_old_replicas(fleet: Fleet) -> None:
    fleet.install("r1", service("api", "all"))
    fleet.m2.modes["api r1.restart1"] = "crash"

    assert not fleet.deploy("r1", restart="api")

    assert fleet.running == {"m1": ["api r1"], "m2": ["api r1"]}
    assert fleet.deploy("r1")
    assert fleet.events == ["apply"]


def test_pinned_program_restarts_from_its_own_folder(fleet: Fleet) -> None:
    text = service("api", version="1")
    fleet.install("r1", text)
    fleet.install("r2", text)

    assert fleet.deploy("r2", restart="api")

    assert fleet.m1.running == ["api 1.restart1"]
    assert fleet.m1.values("shop-api@*", "WorkingDirectory") == ["/srv/r1"]


def test_pinned_program_whose_folder_is_gone_gets_a_canary(fleet: Fleet) -> None:
    text = service("api", version="1")
    fleet.install("r1", text)
    fleet.install("r2", text)
    assert fleet.deploy("r2", restart="api")
    shutil.rmtree(fleet.folder / "srv/r1")

    assert fleet.deploy("r2", restart="api")

    assert fleet.registry.requests["prepare"] == [["api"]]
    assert fleet.m1.values("shop-api@*", "WorkingDirectory") == ["/srv/r2"]


def test_changed_secret_gets_a_canary(fleet: Fleet) -> None:
    text = service("api", "m1", **SECRET)
    fleet.release("r1", text, env="A=1")
    assert fleet.deploy("r1")
    fleet.release("r1", text, env="A=2")

    assert fleet.deploy("r1", restart="api")

    assert fleet.registry.requests["prepare"] == [["api"]]
    assert "so it is released as usual" in fleet.output[0]


def test_changed_code_is_refused(fleet: Fleet) -> None:
    code = fleet.release("r1", service("api")) / "app.py"
    code.write_text("old")
    assert fleet.deploy("r1")
    code.write_text("new")

    with pytest.raises(Rejected, match=r"app\.py has changed"):
        fleet.deploy("r1", restart="api")


@pytest.mark.parametrize("folder", ["r1", "r3"])
def test_folder_must_be_the_current_release(fleet: Fleet, folder: str) -> None:
    fleet.install("r1", service("api"))
    fleet.install("r2", service("api"))
    fleet.release("r3", service("api"))

    with pytest.raises(Rejected, match=r"not the current release of shop\. Name .*/r2"):
        fleet.deploy(folder, restart="api")


def test_restart_does_not_roll_back_an_unfinished_release(fleet: Fleet) -> None:
    text = service("api") + worker("mail")
    fleet.install("r1", text)
    fleet.release("r2", text, mail="crash")
    assert not fleet.deploy("r2")

    with pytest.raises(Rejected, match=r"already run from .*/r2"):
        fleet.deploy("r1", restart="mail")


@pytest.mark.parametrize(
    ("name", "message"), [("apj", "no program 'apj'.*'api'"), ("report", "report has a schedule")]
)
def test_name_must_be_a_program_without_a_schedule(fleet: Fleet, name: str, message: str) -> None:
    fleet.install("r1", service("api") + timer("report"))

    with pytest.raises(Invalid, match=message):
        fleet.deploy("r1", restart=name)


def test_restart_changes_neither_a_rejection_nor_an_acceptance(fleet: Fleet) -> None:
    fleet.install("r1", service("api"))
    fleet.install("r2", service("api"))
    fleet.release("r3", service("api"), api="faulty")
    assert not fleet.deploy("r3")
    assert fleet.deploy("r1")

    assert fleet.deploy("r1", restart="api")

    with pytest.raises(Rejected, match="rejected before"):
        fleet.deploy("r3")
    assert fleet.deploy("r2")
    assert fleet.registry.requests["prepare"] == [[]]


def test_added_replica_joins_the_restarted_ones(fleet: Fleet) -> None:
    fleet.install("r1", service("api"))
    assert fleet.deploy("r1", restart="api")

    fleet.install("r1", service("api", "all"))

    assert fleet.events == ["start api r1.restart1 m2", "apply"]


def test_killed_restart_can_be_repeated(fleet: Fleet) -> None:
    fleet.install("r1", service("api", "all"))

    for request in itertools.count(1):
        fleet.kill_at = request
        if fleet.deploy("r1", restart="api"):
            break

        assert fleet.deploy("r1", restart="api")
        assert started(fleet) == ["api", "api"]
        assert fleet.registry.requests["prepare"] == [[]]
