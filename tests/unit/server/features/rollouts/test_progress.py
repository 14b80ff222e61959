"""Test when a rollout takes a step, waits or fails, in simulations."""

from dataclasses import replace

import pytest

from tests.unit.server.features.rollouts.samples import (
    FAILING,
    GOOD,
    HOOKED,
    SHORT,
    SILENT,
    SLOW,
    two_steps,
)
from tests.unit.server.features.rollouts.simulation import NEW, OLD, Consumer, Run, Version
from waypost._base.protocol.reports.traffic import TrafficSource
from waypost._base.protocol.routing.rollout_plan import RolloutPlan
from waypost._server.features.rollouts.witnesses import Witnesses
from waypost.model import Instance, Record

pytestmark = pytest.mark.slow


def test_default_plan_takes_100_seconds_and_leaves_no_split() -> None:
    run = Run(Version(replicas=12))

    assert [run.until(second).shares[NEW] for second in (9, 11, 21, 99, 101)] == [5, 25, 50, 50, 75]
    assert (run.rollout.label, run.rollout.decided_by, run.rule.shares) == ("passed", ("shop",), {})


@pytest.mark.parametrize(
    ("new", "figure"),
    [
        (replace(GOOD, not_found=0.02), "calls got the status 404"),
        (replace(GOOD, redirects=0.9), "calls were redirected"),
        (SLOW, "Its p9"),
    ],
)
def test_status_shows_the_suspected_figure_before_the_rejection(new: Version, figure: str) -> None:
    run = Run(new)
    shown = ""
    while run.rollout.is_active:
        shown = run.status.evidence
        run.until(run.second + 1)

    assert run.rollout.state == "rolled_back"
    assert figure in shown
    assert "failed" not in shown


def test_canary_gets_at_most_its_share_by_instances() -> None:
    assert Run(Version(replicas=1)).until(60).shares == {OLD: 80, NEW: 20}


def test_canary_takes_over_the_calls_of_old_instances_that_have_gone() -> None:
    run = Run(Version()).until(5)

    run.stop(run.of(OLD)[1:])

    assert run.until(6).shares == {OLD: 25, NEW: 75}


def test_suspect_old_instances_have_not_gone() -> None:
    run = Run(Version())
    for each in run.of(OLD):
        each.is_suspect = True

    assert run.until(9).shares == {OLD: 95, NEW: 5}


@pytest.mark.parametrize(("new", "words"), [(FAILING, "calls failed"), (SLOW, "Its p90 was")])
def test_rollback_returns_the_calls_and_gives_figures(new: Version, words: str) -> None:
    run = Run(new).until(60)

    assert (run.rule.rejected, run.shares) == ((NEW,), {OLD: 100, NEW: 0})
    assert words in run.rollout.why


def test_hold_counts_only_while_the_canary_is_healthy() -> None:
    run = Run(Version(replicas=0), plan=SHORT)
    run.launch(NEW, 4, start_s=280)

    assert run.until(298).rollout.step == 0
    assert run.outcome() == "completed"


@pytest.mark.parametrize(("is_stopped", "state"), [(False, "rolled_back"), (True, "canceled")])
def test_canary_without_a_healthy_instance_ends_after_five_minutes(
    is_stopped: bool, state: str
) -> None:
    run = Run(Version(replicas=0))
    run.launch(NEW, 1, start_s=1_000)
    if is_stopped:
        run.until(10).stop(run.of(NEW))

    assert "no healthy instance" in run.until(299).status.waiting
    assert (run.until(301).rollout.state, NEW in run.rule.accepted) == (state, False)


@pytest.mark.parametrize(
    "run",
    [
        Run(consumers=SILENT),
        Run(consumers=[Consumer(calls_per_s=0.2)]),
        Run(GOOD, HOOKED, SILENT),
        Run(HOOKED, Version(), SILENT),
        Run(consumers=[Consumer(is_late=True)]),
        Run(plan=RolloutPlan(witnesses=("typo",))),
        Run(Version(errors=1), Version(errors=1)),
    ],
    ids=["nobody", "quiet", "old only", "new only", "late caller", "witness", "both fail"],
)
def test_canary_without_evidence_is_accepted_as_not_measured(run: Run) -> None:
    assert (run.until(180).rollout.label, run.rule.accepted) == ("not measured", (OLD, NEW))


def test_plan_can_make_missing_evidence_a_fault() -> None:
    run = Run(consumers=SILENT, plan=RolloutPlan(require_evidence=True))

    assert run.until(180).rule.rejected == (NEW,)


@pytest.mark.parametrize(("calls_per_s", "label"), [(0, "not measured"), (0.5, "passed")])
def test_deadline_lets_a_canary_wait_for_calls(calls_per_s: float, label: str) -> None:
    plan = RolloutPlan(deadline_ms=900_000, max_slowdown=2)
    run = Run(consumers=[Consumer(calls_per_s=calls_per_s)], plan=plan)

    assert "50 are needed" in run.until(180).status.waiting
    assert run.until(901).rollout.label == label


@pytest.mark.parametrize(("errors", "state"), [(0, "completed"), (1, "rolled_back")])
def test_canary_without_the_old_version_is_rejected_only_if_most_calls_fail(
    errors: float, state: str
) -> None:
    run = Run(Version(errors=errors), plan=SHORT)
    run.stop(run.of(OLD))

    assert (run.outcome(), run.shares) == (state, {NEW: 100})
    assert ("was rejected, but gets calls" in run.status.warning) == bool(errors)


@pytest.mark.parametrize(("restarts", "state"), [(2, "completed"), (3, "rolled_back")])
def test_restart_doubles_the_holds_and_three_roll_back(restarts: int, state: str) -> None:
    run = Run(Version(), plan=SHORT)

    for second in (30, 50, 70)[:restarts]:
        run.until(second).of(NEW)[0].incarnation += 1

    assert run.until(70).rollout.state == "running"
    assert run.until(81).rollout.state == state


@pytest.mark.parametrize(("crashes", "state"), [(2, "running"), (3, "rolled_back")])
def test_reported_crash_counts_once_however_late_its_restart_is(crashes: int, state: str) -> None:
    run = Run(Version(), plan=two_steps(600)).until(10)

    for delay_s in (1, 60, 60)[:crashes]:
        crashed = run.of(NEW)[0]
        instance = Instance("s", crashed.id, "h", 1, version=NEW, incarnation=crashed.incarnation)
        run.stop([crashed])
        run.progress.note_crash(Record(instance, "passing", 0, "", False, "", 0))
        run.until(run.second + delay_s).launch(NEW, 1)
        run.until(run.second + 20)

    assert run.rollout.state == state


def test_restarts_of_both_versions_cause_no_rollback() -> None:
    run = Run(Version(), plan=SHORT).until(10)

    for each in run.replicas:
        each.incarnation += 1

    assert run.outcome() == "completed"


def test_scaling_in_is_not_a_restart() -> None:
    run = Run(Version(replicas=6), plan=two_steps(60)).until(10)

    run.stop(run.of(NEW)[2:])

    assert run.outcome() == "completed"


def test_paused_rollout_keeps_its_step_but_still_rolls_back() -> None:
    good, bad = Run(), Run(FAILING)
    good.pause()
    bad.pause()

    assert good.until(200).shares[NEW] == 5
    assert bad.until(200).rollout.state == "rolled_back"


def test_plan_can_pause_instead_of_rolling_back() -> None:
    run = Run(FAILING, plan=RolloutPlan(on_failure="pause")).until(200)

    assert (run.rollout.state, run.shares[NEW]) == ("paused", 5)
    assert f"Version {NEW}" in run.rollout.why


def test_fault_during_a_pause_is_announced_once_if_the_plan_does_not_roll_back() -> None:
    run = Run(FAILING, plan=RolloutPlan(on_failure="pause"))
    run.pause()

    announced = run.until(100).rollout

    assert (announced.state, "calls failed" in announced.why) == ("paused", True)
    assert run.until(200).rollout == announced


def test_restarted_node_holds_the_step_again() -> None:
    run = Run().until(60)

    run.restart_node()

    assert run.until(139).rollout.state == "running"
    assert run.until(141).rollout.state == "completed"


def test_each_step_needs_its_own_pass_of_the_external_check() -> None:
    run = Run(Version(), plan=RolloutPlan(hold_ms=0, check_url="http://127.0.0.1/")).until(60)
    assert (run.rollout.step, run.status.waiting) == (0, "Waiting for the external check to pass.")

    run.progress.note_check("")

    assert run.until(120).rollout.step == 1


def test_three_consecutive_failures_of_the_external_check_roll_back() -> None:
    run = Run(plan=RolloutPlan(check_url="http://127.0.0.1/"))
    for failure in "x", "x", "", "x", "x":
        run.progress.note_check(failure)
    assert run.until(1).rollout.state == "running"

    run.progress.note_check("The status was 500.")

    assert run.until(2).rollout.state == "rolled_back"
    assert run.rollout.why.endswith("The status was 500.")


@pytest.mark.parametrize(
    ("source", "has_hook", "unseen"),
    [
        ("grpc", False, "Not seen: client errors, latency, callers that do not report."),
        ("python", False, "slowest calls, restarts. Not seen: callers that do not report."),
        ("grpc", True, "Compared: errors, client errors, latency, slowest calls, restarts."),
    ],
)
def test_verdict_lists_what_was_not_seen(
    source: TrafficSource, has_hook: bool, unseen: str
) -> None:
    version = Version(has_hook=has_hook)
    run = Run(version, version, [Consumer(source=source)], SHORT)

    assert run.outcome() == "completed"
    assert run.rollout.why.endswith(unseen)


def test_verdict_does_not_claim_the_view_of_providers_without_a_comparison() -> None:
    run = Run(HOOKED, Version(), [Consumer(source="grpc")], SHORT)

    assert run.outcome() == "completed"
    assert run.rollout.why.endswith("Not seen: client errors, latency, callers that do not report.")


def test_canary_that_has_lost_the_registry_is_not_rejected() -> None:
    run = Run(consumers=(), plan=RolloutPlan(stall_timeout_ms=10_000))
    for each in run.replicas:
        each.is_suspect = True

    assert (run.until(200).rollout.state, run.rollout.step) == ("running", 0)


def test_canary_that_is_deployed_again_gets_the_full_time_to_start() -> None:
    run = Run(consumers=()).until(10)
    run.stop(run.of(NEW))

    run.until(200).launch(NEW, 1, start_s=200)

    assert run.outcome() == "completed"


def test_short_holds_leave_time_to_prove_a_fault() -> None:
    run = Run(replace(FAILING, has_hook=True), HOOKED, SILENT, two_steps(3))

    assert run.outcome() == "rolled_back"


def test_doubt_names_its_measure(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Witnesses, "doubt", lambda _: "cold")

    why = Run(plan=SHORT).until(180).rollout.why

    assert "may be slower than the old version, but it has had too few calls to tell" in why
