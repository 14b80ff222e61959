"""Tests for the jobs that ``waypost deploy`` runs after a service, such as a purge of a cache."""

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.outcomes import started
from tests.unit.apps.deploy.tables import job, service, worker

PURGE = job("purge", after=["web"])
SITE = PURGE + job("migrate") + service("web", calls=["api"]) + service("api")


def test_job_runs_once_the_old_version_of_its_service_has_stopped(fleet: Fleet) -> None:
    text = job("warm", after=["purge"]) + SITE + worker("mail")
    fleet.install("r1", text)

    fleet.install("r2", text)

    assert started(fleet) == ["migrate", "api", "web", "purge", "warm", "mail"]
    assert fleet.events.index("stop web r1 m1") < fleet.events.index("start purge r2 m1")


@pytest.mark.parametrize("restart", ["", "web"])
def test_repeated_deploy_does_not_repeat_it(fleet: Fleet, restart: str) -> None:
    fleet.install("r1", SITE)

    assert fleet.deploy("r1", restart=restart)

    assert "purge r1: done before." in fleet.output


def test_new_setting_of_the_service_repeats_it(fleet: Fleet) -> None:
    text = PURGE + job("migrate") + service("web", **{"env.A": "$A"})
    for value, runs in (
        (1, ["migrate", "web", "purge"]),
        (2, ["web", "purge"]),
        (1, ["web", "purge"]),
    ):
        fleet.release("r1", text, env=f"A={value}")

        assert fleet.deploy("r1")

        assert started(fleet) == runs


def test_job_runs_for_a_new_release_in_which_the_service_stays(fleet: Fleet) -> None:
    text = PURGE + service("web", version="1")
    fleet.install("r1", text)

    fleet.install("r2", text)

    assert started(fleet) == ["purge"]


def test_rejection_of_the_service_does_not_run_it(fleet: Fleet) -> None:
    fleet.install("r1", SITE)
    fleet.release("r2", SITE, web="faulty")

    assert not fleet.deploy("r2")

    assert "purge" not in started(fleet)


def test_job_does_not_wait_for_the_canary_of_another_service(fleet: Fleet) -> None:
    text = service("admin") + PURGE + service("web")
    fleet.install("r1", text)
    fleet.release("r2", text, admin="canary")

    assert fleet.deploy("r2")

    assert fleet.events.index("start purge r2 m1") < fleet.events.index("stop admin r1 m1")


def test_rollback_repeats_it_but_no_other_job(fleet: Fleet) -> None:
    text = SITE + job("contract", after=["api"], version="1")
    fleet.install("r1", text)
    fleet.install("r2", text)

    assert fleet.deploy("r1")

    assert started(fleet) == ["web", "api", "purge"]


def test_deploy_that_was_interrupted_before_it_runs_it_next_time(fleet: Fleet) -> None:
    fleet.install("r1", SITE)
    fleet.release("r2", SITE)
    fleet.after["stop web r1 m1"] = fleet.kill
    assert not fleet.deploy("r2")

    assert fleet.deploy("r2")

    assert started(fleet) == ["purge"]


def test_interrupted_rollback_of_a_release_whose_job_has_failed_runs_it(fleet: Fleet) -> None:
    text = PURGE + service("web")
    fleet.install("r1", text)
    fleet.release("r2", text, purge="crash")
    assert not fleet.deploy("r2")
    fleet.after["stop web r2 m1"] = fleet.kill
    assert not fleet.deploy("r1")

    assert fleet.deploy("r1")

    assert started(fleet) == ["purge"]
