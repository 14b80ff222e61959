"""Tests for the look at the calls of a version that has no canary."""

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.planning.caller import REPORT_S, Caller
from tests.unit.apps.deploy.tables import database, service
from tests.unit.apps.deploy.team import Team
from waypost._apps.deploy.planning.call_checks import WATCH_S


def two_releases(fleet: Fleet, text: str = service("api"), per_s: float = 10) -> Caller:
    fleet.install("r1", text)
    fleet.install("r2", text)
    return Caller(fleet, "api", "web", per_s=per_s)


def switch_s(fleet: Fleet) -> float:
    """Return how long the latest deploy took to stop the last old replica."""
    stops_s = [fleet.times_s[event] for event in fleet.events if event.startswith("stop")]
    return max(stops_s) - (fleet.now_s - fleet.elapsed_s)


def test_rollback_that_fails_its_calls_keeps_the_old_replicas_and_can_be_repeated(
    fleet: Fleet,
) -> None:
    caller = two_releases(fleet)
    caller.fails = lambda title: title == "api r1"
    caller.run()

    assert not fleet.deploy("r1")

    assert fleet.m1.running == ["api r2"]
    assert fleet.elapsed_s <= REPORT_S
    assert (
        "api r1: failed. 20 of its 20 calls failed with a server error, against 0 of 30 on the old "
        "replicas. If a secret has changed, deploy again with its current value in .env. "
        "To go on anyway, add --now."
    ) in fleet.output

    caller.fails = lambda _: False
    caller.run(6)
    assert fleet.deploy("r1")
    assert fleet.m1.running == ["api r1"]


@pytest.mark.parametrize("path", ["restart", "not automatic", "fixed port", "data"])
def test_every_path_without_a_canary_returns_to_the_old_version(fleet: Fleet, path: str) -> None:
    text = {
        "restart": service("api"),
        "not automatic": service("api") + "services.api.rollout.automatic = false\n",
        "fixed port": service("api", port=8000),
        "data": service("api", data=True, version="r1"),
    }[path]
    fleet.install("r1", text)
    fleet.release("r2", text.replace('"r1"', '"r2"'))
    caller = Caller(fleet, "api")
    caller.fails = lambda title: title != "api r1"
    caller.run()

    assert not (fleet.deploy("r1", restart="api") if path == "restart" else fleet.deploy("r2"))

    assert fleet.m1.running == ["api r1"]
    assert any("against 0 of" in line for line in fleet.output)


def test_now_keeps_the_new_replicas_and_fails(fleet: Fleet) -> None:
    caller = two_releases(fleet)
    caller.fails = lambda title: title == "api r1"
    caller.run()

    assert not fleet.deploy("r1", now=True)

    assert fleet.m1.running == ["api r1"]
    assert any(line.startswith("api r1: not healthy. 20 of its 20") for line in fleet.output)


def test_version_that_its_caller_ejects_after_three_failures_fails(fleet: Fleet) -> None:
    caller = two_releases(fleet)
    caller.fails = lambda title: title == "api r1"
    caller.avoids = lambda _, failures: failures >= 3
    caller.run()

    assert not fleet.deploy("r1")

    assert fleet.m1.running == ["api r2"]
    assert any("3 of its 3 calls failed" in line for line in fleet.output)


@pytest.mark.parametrize("works", [True, False])
def test_version_without_a_share_is_judged_after_the_switch(fleet: Fleet, works: bool) -> None:
    caller = two_releases(fleet)
    caller.fails = lambda title: title == "api r1" and not works
    caller.avoids = lambda title, _: title == "api r1"
    caller.run()
    began_s = fleet.now_s

    assert fleet.deploy("r1") == works

    assert fleet.times_s["stop api r2 m1"] == began_s + WATCH_S


def test_few_failures_are_judged_after_the_switch(fleet: Fleet) -> None:
    caller = two_releases(fleet, per_s=0.5)
    caller.fails = lambda title: title == "api r1"
    caller.run()

    assert not fleet.deploy("r1")

    assert any(line.startswith("api r1: not healthy.") for line in fleet.output)


def test_front_end_is_not_blamed_for_the_back_end_that_the_rollback_repairs(fleet: Fleet) -> None:
    caller = two_releases(fleet, service("api") + service("web", calls=["api"]))
    caller.fails = lambda title: (
        title == "api r2" or (title.startswith("web") and "api r2" in fleet.m1.running)
    )
    caller.run()

    assert fleet.deploy("r1"), fleet.output

    assert fleet.m1.running == ["api r1", "web r1"]


def test_failures_from_before_a_repair_do_not_count_once_the_calls_have_ended(fleet: Fleet) -> None:
    caller = two_releases(fleet, service("api") + service("web", calls=["api"]))
    caller.fails = lambda _: True
    caller.run()
    fleet.after["start api r1 m1"] = lambda: setattr(fleet, "on_sleep", lambda: None)

    assert fleet.deploy("r1"), fleet.output


def test_dependency_that_breaks_during_the_rollback_is_not_blamed_on_it(fleet: Fleet) -> None:
    caller = two_releases(fleet)
    caller.run(19)
    caller.fails = lambda _: True

    assert not fleet.deploy("r1")

    assert fleet.m1.running == ["api r1"]
    assert any("secrets that both versions use" in line for line in fleet.output)


def test_stop_of_a_database_does_not_count_against_its_caller(fleet: Fleet) -> None:
    fleet.install("r1", database(version="1") + service("api", calls=["db"]))
    fleet.install("r2", database(version="2") + service("api", calls=["db"]))
    fleet.m1.modes["db 1"] = "slow"
    caller = Caller(fleet, "api")
    caller.fails = lambda _: not any(title.startswith("db") for title in fleet.m1.running)
    caller.run()

    assert fleet.deploy("r1"), fleet.output


def test_minority_of_failures_is_accepted(fleet: Fleet) -> None:
    caller = two_releases(fleet)
    outcomes = iter([True, False, False] * 1000)
    caller.fails = lambda title: title == "api r1" and next(outcomes)
    caller.run()

    assert fleet.deploy("r1")
    assert switch_s(fleet) == WATCH_S


@pytest.mark.parametrize(
    ("per_s", "seconds", "total_s"), [(0, 0, 0), (0.5, WATCH_S, 19), (10, 4, 9)]
)
def test_wait_ends_with_the_evidence(
    fleet: Fleet, per_s: float, seconds: float, total_s: float
) -> None:
    two_releases(fleet, per_s=per_s).run()

    assert fleet.deploy("r1")
    assert switch_s(fleet) == seconds
    assert fleet.elapsed_s == total_s  # The final look needs a report from after the switch.


def test_machines_that_take_turns_share_one_wait(fleet: Fleet) -> None:
    fleet.install("r1", service("api", "all", port=8000))
    Caller(fleet, "api", per_s=0.5).run()

    assert fleet.deploy("r1", restart="api")
    assert switch_s(fleet) == WATCH_S


def test_registry_that_returns_no_calls_causes_a_warning(fleet: Fleet) -> None:
    two_releases(fleet)
    fleet.registry.traffic = lambda _: None

    assert fleet.deploy("r1")
    assert any("has not returned its calls" in line for line in fleet.output)


def pinned_front_end(fleet: Fleet) -> Caller:
    """Run r1, and write r2, in which only api changes."""
    text = service("api") + service("web", calls=["api"], version="1")
    fleet.install("r1", text)
    fleet.release("r2", text)
    return Caller(fleet, "web")


@pytest.mark.parametrize("lead_s", [15, 17, 19.5])
def test_service_that_keeps_its_version_and_breaks_fails_the_deploy(
    fleet: Fleet, lead_s: float
) -> None:
    caller = pinned_front_end(fleet)
    caller.fails = lambda _: "api r1" not in fleet.m1.running
    caller.run(lead_s)

    assert not fleet.deploy("r2")

    assert any(line.startswith("web 1: not healthy. 50 of its 50") for line in fleet.output)


def test_service_has_time_to_recover(fleet: Fleet) -> None:
    caller = pinned_front_end(fleet)
    caller.run(15)
    caller.fails = lambda _: fleet.elapsed_s <= WATCH_S

    assert fleet.deploy("r2"), fleet.output


def test_service_with_its_own_version_that_failed_before_is_only_named(fleet: Fleet) -> None:
    caller = pinned_front_end(fleet)
    caller.fails = lambda _: True
    caller.run()

    assert fleet.deploy("r2")

    assert any(line.startswith("Warning: web 1 already failed before") for line in fleet.output)


def test_retry_of_the_release_that_broke_a_service_fails_again(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    team = Team(fleet, monkeypatch)
    text = service("api") + service("web", calls=["api"], version="1")
    team.ship("a", text)
    caller = Caller(fleet, "web")
    caller.run()
    caller.fails = lambda _: True
    team.write("b", text)
    assert not team.deploy()

    assert not team.deploy()

    team.write("c", text)
    assert team.deploy(), fleet.output


def test_repetition_of_now_fails_until_the_calls_work(fleet: Fleet) -> None:
    caller = two_releases(fleet)
    caller.fails = lambda title: title == "api r1"
    caller.run()
    assert not fleet.deploy("r1", now=True)

    assert not fleet.deploy("r1", now=True)

    caller.fails = lambda _: False
    caller.run()
    assert fleet.deploy("r1", now=True)
    assert fleet.elapsed_s == 0


def test_version_that_breaks_after_its_canary_fails_the_deploy(fleet: Fleet) -> None:
    fleet.install("r1", service("api"))
    fleet.release("r2", service("api"), api="canary")
    caller = Caller(fleet, "api")
    caller.fails = lambda _: "api r1" not in fleet.m1.running
    caller.run()

    assert not fleet.deploy("r2")

    assert any(line.startswith("api r2: not healthy.") for line in fleet.output)
