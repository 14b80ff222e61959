"""Test when a rollout takes a step, waits or fails, in simulations."""

from dataclasses import replace

import pytest

from tests.unit.server.features.traffic.simulation import NEW, OLD, Consumer, Run, Version
from waypost._protocol.rollout_plan import RolloutPlan
from waypost._protocol.traffic import TrafficSource
from waypost.model import Instance, Record

GOOD = Version(replicas=2)
FAILING, SLOW = replace(GOOD, errors=0.2), replace(GOOD, slower=5)
HOOKED = Version(has_hook=True)
SILENT = [Consumer(lost_reports=1)]


def two_steps(hold_s: int) -> RolloutPlan:
    return RolloutPlan(steps=(50, 100), hold_ms=hold_s * 1000)


SHORT = two_steps(20)


def test_steps_follow_the_hold_time_and_the_last_one_leaves_calls_to_compare() -> None:
    run = Run(Version())

    shares = [run.until(second).rule.shares for second in (119, 135, 265, 390, 520)]

    assert shares == [{OLD: 100 - new, NEW: new} for new in (1, 10, 50, 95, 100)]
    assert (run.rollout.state, run.rollout.decided_by) == ("completed", ("shop",))


def test_last_step_below_100_stays() -> None:
    run = Run(plan=RolloutPlan(steps=(10, 30), hold_ms=20_000))

    assert (run.outcome(), run.rule.shares) == ("completed", {OLD: 70, NEW: 30})


@pytest.mark.parametrize(("new", "words"), [(FAILING, "calls failed"), (SLOW, "its p90 was")])
def test_rollback_restores_the_shares_and_gives_figures(new: Version, words: str) -> None:
    run = Run(new).until(60)

    assert (run.rollout.state, run.rule.shares) == ("rolled_back", {OLD: 100, NEW: 0})
    assert words in run.rollout.why


def test_hold_does_not_count_the_start_of_the_new_version() -> None:
    run = Run(Version(replicas=0, scales=False), plan=SHORT)
    run.launch(NEW, 4, start_s=40)

    assert run.until(59).rollout.step == 0
    assert run.until(70).rollout.step == 1


def test_hold_does_not_count_the_time_without_reports() -> None:
    run = Run(Version(), plan=two_steps(60)).until(20)

    run.consumers = SILENT
    run.until(55).consumers = [Consumer()]

    assert run.until(70).rollout.step == 0
    assert run.until(100).rollout.step == 1


def test_calls_of_the_step_before_do_not_pass_a_step() -> None:
    run = Run(Version(), plan=two_steps(0))
    while not run.rollout.step:
        run.until(run.second + 1)

    assert run.until(run.second + 5).rollout.state == "running"


@pytest.mark.parametrize(
    ("run", "words"),
    [
        (Run(consumers=SILENT), "No consumer or provider reports"),
        (Run(GOOD, HOOKED, SILENT), f"No calls to version {NEW} are reported"),
        (Run(HOOKED, Version(), SILENT, SHORT), "No calls to the old version are reported"),
        (Run(consumers=[Consumer(is_newcomer=True)]), "Name them with --witness"),
        (Run(plan=RolloutPlan(witnesses=("typo",))), "None of the named witnesses"),
        (Run(Version(replicas=0, scales=False)), "no healthy instance"),
    ],
    ids=["nobody", "old only", "new only", "newcomer", "witness", "no instance"],
)
def test_rollout_without_evidence_explains_and_ends_within_a_minute(run: Run, words: str) -> None:
    assert words in run.until(30).status.waiting

    assert (run.until(60).rollout.state, run.rule.shares[NEW]) == ("rolled_back", 0)
    assert words in run.rollout.why


def test_stall_timeout_allows_a_slow_start() -> None:
    run = Run(Version(replicas=0, scales=False), plan=RolloutPlan(stall_timeout_ms=300_000))
    run.launch(NEW, 4, start_s=200)

    assert run.until(800).rollout.state == "completed"


def test_little_traffic_is_not_a_stall() -> None:
    run = Run(Version(), consumers=[Consumer(calls_per_s=1)]).until(600)

    assert (run.rollout.state, run.rollout.step) == ("running", 0)
    assert "Too little traffic" in run.status.waiting


@pytest.mark.parametrize("is_paused", [False, True])
def test_deadline_ends_a_rollout(is_paused: bool) -> None:
    plan = RolloutPlan(steps=(1,), hold_ms=1_000, deadline_ms=100_000)
    run = Run(consumers=[Consumer(calls_per_s=1)], plan=plan)
    if is_paused:
        run.pause()

    assert run.until(99).rollout.is_active
    assert run.until(101).rollout.state == "rolled_back"
    assert ("paused" if is_paused else "Too little traffic") in run.rollout.why


def test_rollout_does_not_complete_without_the_old_version() -> None:
    run = Run(Version(), plan=SHORT).until(35)

    run.stop(run.of(OLD))

    assert run.outcome() == "rolled_back"
    assert "old version has no healthy instance" in run.rollout.why
    assert "new version still gets the calls" in run.status.warning


def test_rollout_waits_while_both_versions_fail_every_call() -> None:
    run = Run(Version(errors=1), Version(errors=1)).until(200)

    assert (run.rollout.state, run.rollout.step) == ("running", 0)
    assert "Both versions fail" in run.status.waiting


@pytest.mark.parametrize("version", [OLD, NEW])
def test_suspect_version_stops_the_hold_but_causes_no_rollback(version: str) -> None:
    run = Run(Version(), plan=SHORT)
    for each in run.of(version):
        each.is_suspect = True

    assert (run.until(200).rollout.step, run.rollout.state) == (0, "running")
    for each in run.of(version):
        each.is_suspect = False
    assert run.until(215).rollout.step == 0
    assert run.outcome() == "completed"


def test_step_waits_for_its_share_of_the_instances() -> None:
    run = Run(Version(replicas=1, scales=False), plan=RolloutPlan(hold_ms=30_000)).until(200)

    assert (run.rule.shares[NEW], run.status.instances_needed) == (10, 2)
    assert "needs 2 healthy instances for 50%" in run.status.waiting
    run.launch(NEW, 1)
    assert (run.until(300).rule.shares[NEW], run.status.instances_needed) == (50, 4)


def test_plan_can_require_fewer_instances() -> None:
    plan = RolloutPlan(hold_ms=0, instances=1)

    assert Run(Version(replicas=1, scales=False), plan=plan).outcome() == "completed"


@pytest.mark.parametrize(("errors", "share"), [(0.2, 50), (1, 0)])
def test_rollback_overloads_a_shrunken_old_version_only_for_a_broken_one(
    errors: float, share: float
) -> None:
    run = Run(Version(errors=errors), plan=SHORT)
    run.stop(run.of(OLD)[1:])

    assert (run.outcome(), run.rule.shares[NEW]) == ("rolled_back", share)
    assert "shrunk from 4 to 1" in run.status.warning


def test_restart_begins_the_hold_again_and_three_roll_back() -> None:
    run = Run(Version(), plan=two_steps(60))

    for second in 50, 100:
        run.until(second).of(NEW)[0].incarnation += 1
    assert (run.until(150).rollout.step, run.rollout.state) == (0, "running")
    run.stop(run.of(NEW)[:1])
    run.launch(NEW, 1)

    assert run.until(165).rollout.state == "rolled_back"
    assert "restarted" in run.rollout.why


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


def test_scaling_in_and_out_is_not_a_restart() -> None:
    run = Run(Version(replicas=6), plan=two_steps(60)).until(10)

    run.stop(run.of(NEW)[2:])

    assert run.outcome() == "completed"


def test_paused_rollout_keeps_its_step_but_still_rolls_back() -> None:
    good, bad = Run(), Run(FAILING)
    good.pause()
    bad.pause()

    assert good.until(200).rule.shares[NEW] == 1
    assert bad.until(200).rollout.state == "rolled_back"


@pytest.mark.parametrize("new", [FAILING, Version(replicas=0, scales=False)])
def test_plan_can_pause_instead_of_rolling_back(new: Version) -> None:
    run = Run(new, plan=RolloutPlan(on_failure="pause")).until(200)

    assert (run.rollout.state, run.rule.shares[NEW]) == ("paused", 1)
    assert f"Version {NEW}" in run.rollout.why


def test_fault_during_a_pause_is_announced_once_if_the_plan_does_not_roll_back() -> None:
    run = Run(FAILING, plan=RolloutPlan(on_failure="pause"))
    run.pause()

    announced = run.until(100).rollout

    assert (announced.state, "calls failed" in announced.why) == ("paused", True)
    assert run.until(200).rollout == announced


def test_restarted_node_holds_the_step_again() -> None:
    run = Run().until(119)

    run.restart_node()

    assert run.until(235).rollout.step == 0
    assert run.until(250).rollout.step == 1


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
