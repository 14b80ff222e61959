"""Tests for services that are released together, and for ``--now``."""

from unittest.mock import patch

import pytest

from tests.unit.apps.deploy.fleet import CANARY_STEP_S, Fleet
from tests.unit.apps.deploy.host import LATE_S, SLOW_S
from tests.unit.apps.deploy.outcomes import record_of, started
from tests.unit.apps.deploy.tables import database, job, service, worker
from waypost._base.protocol.native.diagnostics import RecentCalls

CANARY_S = 2 * CANARY_STEP_S
SHOP = service("web", calls=["api"]) + service("api") + service("ads")


def start_times(fleet: Fleet) -> dict[str, float]:
    starts = [event for event in fleet.events if event.startswith("start")]
    return {event.split()[1]: fleet.times_s[event] for event in starts}


def release_canaries(fleet: Fleet, **modes: str) -> None:
    fleet.release("r2", SHOP, **{"web": "canary", "api": "canary", "ads": "canary", **modes})


def reject_api_at(fleet: Fleet, time_s: float) -> None:
    def reject() -> None:
        if fleet.now_s >= time_s:
            fleet.m1.modes["api r2"] = "faulty"

    fleet.on_sleep = reject


def test_service_waits_only_for_its_prerequisites(fleet: Fleet) -> None:
    fleet.install("r1", SHOP)
    release_canaries(fleet)

    assert fleet.deploy("r2")

    assert start_times(fleet) == {"api": 0, "ads": 0, "web": CANARY_S}


def test_wave_shares_one_start_and_needs_no_reload_for_it(fleet: Fleet) -> None:
    fleet.install("r1", SHOP)
    fleet.install("r2", SHOP)

    operations = fleet.m1.operations
    starts = [line for line in operations if line.startswith("systemctl start --no-block")]
    assert [line.split(" -- ")[1] for line in starts] == [
        "shop-api@r2-1.service shop-ads@r2-1.service",
        "shop-web@r2-1.service",
    ]
    assert operations.count("systemctl daemon-reload") == 4  # Two joint starts and two cleanups.


def test_wave_is_accepted_without_a_service_that_has_just_crashed(fleet: Fleet) -> None:
    fleet.install("r1", SHOP)
    fleet.release("r2", SHOP)
    calls = fleet.registry.calls

    async def crash_after_verdict(name: str) -> RecentCalls | None:
        if name == "ads":
            [unit] = [unit for unit in fleet.m1.states if unit.startswith("shop-ads@r2")]
            fleet.m1.states[unit] = "failed"
        return await calls(name)

    with patch.object(fleet.registry, "calls", crash_after_verdict):
        assert not fleet.deploy("r2")

    assert "ads r2: failed. It exited with code 3 on m1." in fleet.output
    assert fleet.m1.booted == fleet.running["m1"] == ["ads r1", "api r2", "web r1"]


def test_removed_services_drain_together_but_before_their_callees(fleet: Fleet) -> None:
    fleet.release("r1", SHOP, web="slow stop", api="slow stop", ads="slow stop")
    assert fleet.deploy("r1")

    fleet.install("r2", service("new"))

    stops = [event for event in fleet.events if event.startswith("stop")]
    times_s = {event.split()[1]: fleet.times_s[event] for event in stops}
    assert times_s == {"ads": SLOW_S, "web": SLOW_S, "api": 2 * SLOW_S}


def test_each_canary_shows_each_step_once(fleet: Fleet) -> None:
    fleet.install("r1", SHOP)
    release_canaries(fleet)

    assert fleet.deploy("r2")

    assert fleet.output[:5] == [
        "[0 s] api r2: It is in step 1.",
        "[0 s] ads r2: It is in step 1.",
        "[6 s] api r2: It is in step 2.",
        "[6 s] ads r2: It is in step 2.",
        "api r2: accepted. It is as good.",
    ]


def test_caller_waits_until_the_old_callee_has_stopped(fleet: Fleet) -> None:
    fleet.install("r1", SHOP)
    fleet.m1.modes["api r1"] = "slow stop"

    fleet.install("r2", SHOP)

    assert start_times(fleet) == {"api": 0, "ads": 0, "web": SLOW_S}


def test_rejection_cancels_the_other_canary(fleet: Fleet) -> None:
    fleet.install("r1", SHOP)
    release_canaries(fleet)
    reject_api_at(fleet, 3)

    assert not fleet.deploy("r2")

    assert fleet.output[2:4] == [
        "api r2: rejected. Its calls fail.",
        "ads r2: canceled. It is removed without a verdict.",
    ]
    assert fleet.running["m1"] == ["ads r1", "api r1", "web r1"]
    assert ("ads", "r2") in fleet.registry.requests["cancel"]
    assert "abort" not in fleet.registry.requests
    assert list(record_of(fleet).rejections) == ["api"]


def test_rejection_keeps_a_service_whose_old_version_is_stopping(fleet: Fleet) -> None:
    fleet.install("r1", SHOP)
    fleet.m1.modes["ads r1"] = "slow stop"
    release_canaries(fleet, ads="")
    reject_api_at(fleet, 3)

    assert not fleet.deploy("r2")

    assert fleet.running["m1"] == ["ads r2", "api r1", "web r1"]
    assert record_of(fleet).programs["ads"].machines["m1"].version.startswith("r2")
    assert fleet.registry.requests["cancel"] == [("api", "r2")]


def test_crash_is_seen_during_the_slow_stop_of_another_service(fleet: Fleet) -> None:
    fleet.install("r1", SHOP)
    fleet.m1.modes["api r1"] = "slow stop"
    fleet.release("r2", SHOP, ads="late crash")
    fleet.after["start ads r2 m1"] = lambda: fleet.m1.modes.update({"ads r2": "canary"})
    aborted_s = list[float]()

    def watch() -> None:
        if "abort" in fleet.registry.requests:
            aborted_s.append(fleet.now_s)

    fleet.on_sleep = watch

    assert not fleet.deploy("r2")

    assert "ads r2: failed. It exited with code 3 on m1." in fleet.output
    assert aborted_s[0] == LATE_S + 0.5


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (service("web", data=True, version="7"), service("web", data=True, version="8")),
        (service("web", port=7000), service("web", port=7000)),
        (service("web", "m2"), service("web")),
    ],
    ids=["data", "fixed port", "move"],
)
def test_service_that_stops_or_moves_is_released_alone(fleet: Fleet, old: str, new: str) -> None:
    fleet.install("r1", service("api") + old + service("ads"))
    fleet.release("r2", service("api") + new + service("ads"), api="canary", web="canary")

    assert fleet.deploy("r2")

    assert start_times(fleet) == {"api": 0, "web": CANARY_S, "ads": 2 * CANARY_S}


def test_unchanged_database_holds_up_no_service(fleet: Fleet) -> None:
    text = service("api") + database() + service("ads")
    fleet.install("r1", text)
    fleet.release("r2", text, api="canary")

    assert fleet.deploy("r2")

    assert start_times(fleet) == {"api": 0, "ads": 0}


def test_jobs_come_before_all_services_and_workers_after_them(fleet: Fleet) -> None:
    text = worker("mail") + service("api") + job("migrate")
    fleet.release("r1", text, migrate="slow", api="canary")

    assert fleet.deploy("r1")

    assert start_times(fleet) == {"migrate": 0, "api": SLOW_S, "mail": SLOW_S + CANARY_S}


def test_rollback_takes_one_service_at_a_time(fleet: Fleet) -> None:
    fleet.install("r1", SHOP)
    fleet.install("r2", SHOP)
    fleet.m1.modes["web r2"] = "slow stop"

    assert fleet.deploy("r1")

    assert start_times(fleet) == {"ads": 0, "web": 0, "api": SLOW_S}


def test_now_skips_the_canaries_of_one_deploy(fleet: Fleet) -> None:
    fleet.install("r1", SHOP)
    fleet.release("r2", SHOP)

    assert fleet.deploy("r2", now=True)
    assert fleet.registry.requests["prepare"] == [[]]
    assert started(fleet) == ["api", "ads", "web"]

    fleet.install("r3", SHOP)
    assert fleet.registry.requests["prepare"] == [["api", "web", "ads"]]


def test_now_retries_a_rejected_release(fleet: Fleet) -> None:
    fleet.install("r1", service("api"))
    fleet.release("r2", service("api"), api="faulty")
    assert not fleet.deploy("r2")
    fleet.modes.clear()

    assert fleet.deploy("r2", now=True)

    assert fleet.registry.requests["forget"] == [("api", "r2", False)]


def test_now_keeps_the_checks(fleet: Fleet) -> None:
    fleet.install("r1", SHOP)
    fleet.release("r2", SHOP, api="unhealthy")

    assert not fleet.deploy("r2", now=True)

    assert fleet.running["m1"] == ["ads r2", "api r1", "web r1"]
    assert fleet.registry.requests["cancel"] == [("api", "r2")]
