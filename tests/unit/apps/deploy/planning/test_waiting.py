"""Tests for the time that ``waypost deploy`` gives a program, and for its lines of progress."""

from unittest.mock import AsyncMock

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.host import LATE_S, SLOW_S
from tests.unit.apps.deploy.tables import database, job, service, timer, worker
from waypost._apps.deploy.messages import NOT_SERVING, Verdict

PINNED_CALLER = timer("mail", version="1", calls=["db"])


def test_worker_must_stay_up_for_ten_seconds(fleet: Fleet) -> None:
    fleet.install("r1", worker("mail"))

    assert fleet.elapsed_s == 10
    assert fleet.output[0] == "mail r1: running, not measured. It has stayed up for 10 s."
    assert fleet.registry.requests.keys().isdisjoint(("forget", "verdict"))


def test_worker_that_crashes_late_fails(fleet: Fleet) -> None:
    fleet.release("r1", worker("mail"), mail="late crash")

    assert not fleet.deploy("r1")

    assert fleet.elapsed_s == LATE_S


def test_time_of_a_worker_begins_when_it_runs(fleet: Fleet) -> None:
    fleet.release("r1", worker("mail"), mail="queued")

    assert fleet.deploy("r1")

    assert fleet.elapsed_s == SLOW_S + 9.5
    assert fleet.output[:2] == [
        "[10 s] mail r1: It is starting on m1.",
        "[20 s] mail r1: It is starting on m1.",
    ]


def test_timeout_excludes_the_wait_for_the_old_version(fleet: Fleet) -> None:
    fleet.release("r1", service("api"), api="queued")
    fleet.registry.healthy_s = SLOW_S + 2

    assert fleet.deploy("r1")

    assert fleet.elapsed_s == SLOW_S + 2


@pytest.mark.parametrize(
    ("why", "text"),
    [
        (f"It {NOT_SERVING}", "It is still starting on m1, and has 20 s left (--timeout)."),
        ("503.", "It is not healthy yet on m1, and has 20 s left (--timeout). 503."),
    ],
)
def test_slow_start_shows_the_time_that_is_left(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, why: str, text: str
) -> None:
    fleet.release("r1", service("api"))
    verdict = AsyncMock(return_value=Verdict("unhealthy", why))
    monkeypatch.setattr(fleet.registry, "verdict", verdict)

    assert not fleet.deploy("r1", timeout_s=30)

    assert fleet.output[0] == f"[10 s] api r1: {text}"


def test_unhealthy_service_fails_after_the_timeout(fleet: Fleet) -> None:
    fleet.release("r1", service("api"), api="unhealthy")

    assert not fleet.deploy("r1", timeout_s=4)

    assert fleet.elapsed_s == 4.5


def test_job_has_no_timeout_and_shows_its_last_line(fleet: Fleet) -> None:
    fleet.release("r1", job("migrate"), migrate="slow")

    assert fleet.deploy("r1")

    assert fleet.elapsed_s == SLOW_S
    assert fleet.output[:3] == [
        "[10 s] migrate r1: It is running on m1. Traceback",
        "[20 s] migrate r1: It is running on m1. Traceback",
        "migrate r1: done.",
    ]
    assert "systemctl start --no-block -- shop-migrate@r1-1.service" in fleet.m1.operations
    assert fleet.m1.operations.count("journalctl shop-migrate@r1-1.service") == 2


def test_canary_has_no_timeout_and_shows_each_step(fleet: Fleet) -> None:
    fleet.install("r1", service("api"))
    fleet.release("r2", service("api"), api="canary")

    assert fleet.deploy("r2")

    assert fleet.output[:3] == [
        "[0 s] api r2: It is in step 1.",
        "[6 s] api r2: It is in step 2.",
        "api r2: accepted. It is as good.",
    ]
    assert fleet.times_s["stop api r1 m1"] == 12


def test_timeout_begins_again_during_a_canary(fleet: Fleet) -> None:
    fleet.release("r1", service("api"), api="canary")

    def fall_ill() -> None:
        if fleet.now_s == 5:
            fleet.m1.modes["api r1"] = "unhealthy"

    fleet.on_sleep = fall_ill

    assert not fleet.deploy("r1")

    assert fleet.elapsed_s == 8.5


@pytest.mark.parametrize(
    ("first", "second"), [("", "unhealthy"), ("canary", "unhealthy"), ("unhealthy", "silent")]
)
def test_worst_machine_decides(fleet: Fleet, first: str, second: str) -> None:
    fleet.release("r1", service("api", "all"), api=first)
    fleet.m2.modes["api r1"] = second

    assert not fleet.deploy("r1")

    assert fleet.output[0].startswith("api r1: failed. It was not healthy on m2")


def test_canary_waits_for_an_old_version_that_is_starting(fleet: Fleet) -> None:
    fleet.install("r1", service("api"))
    fleet.registry.healthy_s = 8

    fleet.install("r2", service("api"))

    assert fleet.times_s["start api r2 m1"] == 8
    assert fleet.registry.requests["verdict"][0] == ("api", "r1", [])


@pytest.mark.parametrize("mode", ["unhealthy", "silent"])
@pytest.mark.parametrize(("uptime_s", "restarts", "wait_s"), [(20, 0, 10), (60, 0, 0), (1, 3, 0)])
def test_fix_waits_only_while_the_old_version_is_starting(
    fleet: Fleet, mode: str, uptime_s: int, restarts: int, wait_s: int
) -> None:
    fleet.install("r1", service("api"))
    fleet.m1.modes["api r1"] = mode
    fleet.m1.restarts["api r1"] = restarts
    fleet.now_s += uptime_s

    fleet.install("r2", service("api"))

    assert fleet.elapsed_s == wait_s
    assert fleet.output[-3].startswith("Warning: api r1 is not healthy. It")


def test_version_without_a_canary_does_not_wait_for_the_old_one(fleet: Fleet) -> None:
    text = service("api") + "services.api.rollout.automatic = false"
    fleet.install("r1", text)

    fleet.install("r2", text)

    assert fleet.registry.requests["verdict"] == [("api", "r2", ["m1-r2-1"])]
    assert fleet.registry.requests["forget"] == [("api", "r2", False)]


def test_caller_waits_for_an_unchanged_callee(fleet: Fleet) -> None:
    fleet.install("r1", database())
    fleet.registry.healthy_s = 4

    fleet.install("r2", database() + job("migrate", calls=["db"]))

    assert fleet.times_s["start migrate r2 m1"] == 4


def test_caller_does_not_wait_for_a_callee_that_has_long_been_unhealthy(fleet: Fleet) -> None:
    fleet.install("r1", database())
    fleet.m1.modes["db 7"] = "unhealthy"
    fleet.now_s += 60
    fleet.release("r2", database() + service("api", calls=["db"]))

    assert not fleet.deploy("r2")

    assert fleet.times_s["start api r2 m1"] == 60


def test_caller_waits_for_a_callee_that_the_deploy_may_have_repaired(fleet: Fleet) -> None:
    text = service("ads") + service("api", version="1", calls=["ads"])
    fleet.install("r1", text)
    fleet.m1.modes["api 1"] = "unhealthy"
    fleet.now_s += 60
    fleet.on_sleep = fleet.m1.modes.clear

    fleet.install("r2", text + service("web", calls=["api"]))

    assert fleet.times_s["start web r2 m1"] == 60.5


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (database(), database() + timer("report")),
        (database() + PINNED_CALLER, database() + PINNED_CALLER + timer("report")),
        (job("migrate"), job("migrate") + timer("report", after=["migrate"])),
    ],
    ids=["no caller", "unchanged caller", "job"],
)
@pytest.mark.slow
def test_nothing_else_waits_for_an_unchanged_program(fleet: Fleet, old: str, new: str) -> None:
    fleet.install("r1", old)
    fleet.registry.healthy_s = 4

    fleet.install("r2", new)

    assert fleet.times_s["start report r2 m1"] == 0


def test_one_changing_caller_is_enough_to_wait_for_a_callee(fleet: Fleet) -> None:
    fleet.install("r1", database())
    fleet.registry.healthy_s = 4

    fleet.install("r2", database() + job("migrate", calls=["db"]) + timer("report"))

    assert fleet.times_s["start migrate r2 m1"] == 4


@pytest.mark.slow
def test_canary_waits_for_the_first_of_several_old_versions(fleet: Fleet) -> None:
    fleet.install("r1", service("api", "all"))
    fleet.release("r2", service("api", "all"))
    fleet.after["stop api r1 m1"] = fleet.kill
    assert not fleet.deploy("r2")
    assert fleet.running == {"m1": ["api r2"], "m2": ["api r1"]}

    fleet.install("r3", service("api", "all"))

    assert fleet.registry.requests["verdict"][0] == ("api", "r1", [])


def test_interrupted_canaries_wait_for_their_last_reports_together(fleet: Fleet) -> None:
    text = service("api") + service("web")
    fleet.install("r1", text)
    fleet.registry.interrupted = {"api", "web"}
    restart_s = fleet.now_s + 6

    fleet.install("r2", text)

    assert fleet.registry.requests["restart"] == [("api", restart_s), ("web", restart_s)]
