"""Tests for the order in which ``waypost deploy`` starts and stops programs."""

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.outcomes import is_rollback, started
from tests.unit.apps.deploy.tables import job, service, timer, worker


def test_old_version_stops_after_the_new_one_runs_everywhere(fleet: Fleet) -> None:
    fleet.install("r1", service("api", "all"))

    fleet.install("r2", service("api", "all"))

    assert fleet.events == [
        "start api r2 m1",
        "start api r2 m2",
        "stop api r1 m1",
        "stop api r1 m2",
        "apply",
    ]


def test_callees_switch_before_their_callers(fleet: Fleet) -> None:
    fleet.install(
        "r1", service("web", calls=["api"]) + service("api") + job("migrate", calls=["api"])
    )

    assert started(fleet) == ["api", "migrate", "web"]


def test_jobs_come_first_and_workers_and_timers_last(fleet: Fleet) -> None:
    fleet.install("r1", worker("mail") + timer("report") + service("api") + job("migrate"))

    assert started(fleet) == ["migrate", "api", "mail", "report"]


def test_removals_come_last_and_callers_leave_first(fleet: Fleet) -> None:
    fleet.install("r1", service("ads", calls=["web"]) + service("web"))

    fleet.install("r2", service("api"))

    assert fleet.events == ["start api r2 m1", "stop ads r1 m1", "stop web r1 m1", "apply"]


def test_second_run_changes_nothing(fleet: Fleet) -> None:
    fleet.install("r1", service("api") + job("migrate"))

    assert fleet.deploy("r1")

    assert fleet.events == ["apply"]
    assert fleet.output[:2] == ["migrate r1: done before.", "api r1: unchanged."]


def test_moving_service_starts_before_it_leaves(fleet: Fleet) -> None:
    fleet.install("r1", service("api", "m1"))

    fleet.install("r2", service("api", "m2"))

    assert fleet.events == ["start api r2 m2", "stop api r1 m1", "apply"]
    assert fleet.output[1] == "api: removed. From m1."


def test_moving_service_is_accepted_before_it_leaves(fleet: Fleet) -> None:
    fleet.install("r1", service("api", "m1"))
    fleet.release("r2", service("api", "m2"))
    fleet.after["stop api r1 m1"] = fleet.kill

    assert not fleet.deploy("r2")

    assert fleet.running == {"m1": [], "m2": ["api r2"]}


@pytest.mark.parametrize(
    ("old", "new"),
    [(worker("mail", "m1"), worker("mail", "m2")), (timer("mail", "m1"), timer("mail", "m2"))],
    ids=["worker", "timer"],
)
def test_moving_worker_or_timer_leaves_before_it_starts(fleet: Fleet, old: str, new: str) -> None:
    fleet.install("r1", old)

    fleet.install("r2", new)

    assert fleet.events == ["stop mail r1 m1", "start mail r2 m2", "apply"]
    assert fleet.m1.booted == []


def test_old_timer_stops_before_the_new_one_starts(fleet: Fleet) -> None:
    fleet.install("r1", timer("report"))

    fleet.install("r2", timer("report"))

    assert fleet.events == ["stop report r1 m1", "start report r2 m1", "apply"]


def test_job_runs_on_one_machine_at_a_time(fleet: Fleet) -> None:
    fleet.install("r1", job("migrate", "all"))

    assert fleet.events == [
        "start migrate r1 m1",
        "stop migrate r1 m1",
        "start migrate r1 m2",
        "stop migrate r1 m2",
        "apply",
    ]


def test_service_with_a_fixed_port_switches_one_machine_at_a_time(fleet: Fleet) -> None:
    fleet.install("r1", service("api", "all", port=8000))

    fleet.install("r2", service("api", "all", port=8000))

    assert fleet.events == [
        "stop api r1 m1",
        "start api r2 m1",
        "stop api r1 m2",
        "start api r2 m2",
        "apply",
    ]
    assert fleet.registry.requests["forget"] == [("api", "r2", True)]


@pytest.mark.slow
def test_rollback_switches_callers_first_without_a_canary(fleet: Fleet) -> None:
    text = service("web", calls=["api"]) + service("api")
    fleet.install("r1", text)
    fleet.install("r2", text)

    assert fleet.deploy("r1")

    assert started(fleet) == ["web", "api"]
    assert fleet.registry.requests["prepare"] == [[]]
    assert (
        fleet.output[0]
        == "This is an earlier release, so the callers switch first, without a canary."
    )


@pytest.mark.slow
def test_rollback_removes_a_later_caller_before_its_callee_switches(fleet: Fleet) -> None:
    fleet.install("r1", service("api"))
    fleet.install("r2", service("api") + service("ads", calls=["api"]))

    assert fleet.deploy("r1")

    assert fleet.events == ["stop ads r2 m1", "start api r1 m1", "stop api r2 m1", "apply"]


@pytest.mark.slow
def test_rollback_restores_removed_services_first_and_timers_last(fleet: Fleet) -> None:
    fleet.install("r1", service("web", calls=["ads"]) + service("ads") + timer("report"))
    fleet.install("r2", service("web"))

    assert fleet.deploy("r1")

    assert started(fleet) == ["ads", "web", "report"]


@pytest.mark.slow
def test_rollback_survives_a_cycle_across_releases(fleet: Fleet) -> None:
    fleet.install("r1", service("web", calls=["api"]) + service("api"))
    fleet.install("r2", service("web") + service("api", calls=["web"]))

    assert fleet.deploy("r1")

    assert sorted(started(fleet)) == ["api", "web"]


@pytest.mark.parametrize("later", [job("migrate"), timer("report")], ids=["kept", "dropped"])
def test_rollback_repeats_no_job(fleet: Fleet, later: str) -> None:
    fleet.install("r1", job("migrate"))
    fleet.install("r2", later)

    assert fleet.deploy("r1")

    assert fleet.output[1] == "migrate r1: done before."
    assert started(fleet) == []


@pytest.mark.slow
def test_earlier_timer_is_a_rollback(fleet: Fleet) -> None:
    fleet.install("r1", timer("report"))
    fleet.install("r2", timer("report"))

    assert fleet.deploy("r1")

    assert is_rollback(fleet)
    assert fleet.running["m1"] == ["report r1"]


@pytest.mark.slow
def test_return_to_a_later_release_is_no_rollback(fleet: Fleet) -> None:
    fleet.install("r1", service("api"))
    fleet.install("r2", service("api"))
    assert fleet.deploy("r1")

    assert fleet.deploy("r2")

    assert not is_rollback(fleet)
    assert fleet.registry.requests["prepare"] == [[]]


@pytest.mark.slow
def test_earlier_version_in_a_new_folder_is_no_rollback(fleet: Fleet) -> None:
    fleet.install("r1", service("api", version="1"))
    fleet.install("r2", service("api", version="2") + timer("report"))

    fleet.install("r3", service("api", version="1") + timer("report"))

    assert not is_rollback(fleet)


@pytest.mark.slow
def test_machine_that_was_added_later_takes_part_in_a_rollback(fleet: Fleet) -> None:
    fleet.install("r1", service("api", "all"), "m1")
    fleet.install("r2", service("api", "all"))

    assert fleet.deploy("r1")

    assert is_rollback(fleet)


@pytest.mark.slow
def test_rollback_needs_no_program_on_the_lead(fleet: Fleet) -> None:
    fleet.install("r1", service("api", "m2"))
    fleet.install("r2", service("api", "m2"))

    assert fleet.deploy("r1")

    assert is_rollback(fleet)


def test_timer_that_becomes_a_job_runs_once(fleet: Fleet) -> None:
    fleet.install("r1", timer("report"))

    fleet.install("r2", job("report"))

    assert started(fleet) == ["report"]
    assert fleet.running["m1"] == []


def test_rollback_to_a_job_that_is_done_removes_its_timer(fleet: Fleet) -> None:
    fleet.install("r1", job("report"))
    fleet.install("r2", timer("report"))

    assert fleet.deploy("r1")

    assert fleet.events == ["stop report r2 m1", "apply"]
    assert fleet.m1.booted == []
