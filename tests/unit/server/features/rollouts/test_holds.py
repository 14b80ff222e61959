"""Test how long a canary runs, and which plain evidence extends or ends it, in simulations."""

import pytest

from tests.unit.server.features.rollouts.samples import after_reports, quick
from tests.unit.server.features.rollouts.simulation import NEW, Consumer, Run, Version
from waypost._base.protocol.reports.traffic import Counts, InstanceCounts
from waypost._base.protocol.routing.rollout_plan import RolloutPlan

CHECK_URL = "http://127.0.0.1/"
GOOD = Version(replicas=2, errors=0)
BROKEN = Version(errors=1)
ONLY_REDIRECTS = Version(redirects=1, slower=0.05)


def silent(plan: RolloutPlan) -> Run:
    """Return a rollout of a service whose last call was an hour ago."""
    run = Run(GOOD, consumers=(), plan=plan)
    run.progress.called_at_ms = -3_600_000
    return run


def length_s(run: Run) -> int:
    """Run a rollout to its end. Its external check always passes."""
    while run.rollout.is_active:
        run.progress.note_check("")
        run.until(run.second + 1)
    return run.second


@pytest.mark.parametrize(
    ("plan", "seconds"),
    [
        (RolloutPlan(), 30),
        (RolloutPlan(steps=(50,)), 30),
        (RolloutPlan(hold_ms=55_000), 165),
        (RolloutPlan(warm_up_ms=60_000), 90),
        (RolloutPlan(check_url=CHECK_URL), 165),
        (RolloutPlan(require_evidence=True), 100),
        (RolloutPlan(deadline_ms=200_000), 200),
    ],
    ids=["default", "one step", "hold", "warm-up", "check", "evidence", "deadline"],
)
def test_length_of_the_canary_of_a_silent_service(plan: RolloutPlan, seconds: int) -> None:
    assert length_s(silent(plan)) == seconds


def test_call_ends_the_silence_for_a_minute() -> None:
    run = silent(RolloutPlan()).until(25)
    assert (run.status.step_hold_ms, run.status.hold_left_ms) == (10_000, 5_000)

    run.progress.add("shop", [InstanceCounts("", NEW, quick(1))], "python")

    assert (run.status.step_hold_ms, run.status.hold_left_ms) == (80_000, 75_000)
    assert length_s(run) == 85


def test_time_that_a_node_has_missed_is_no_silence() -> None:
    run = Run(GOOD, consumers=()).until(25)

    run.second += 300

    assert run.until(run.second + 20).rollout.state == "running"


def test_restart_extends_the_canary_of_a_silent_service() -> None:
    run = silent(RolloutPlan()).until(5)

    run.of(NEW)[0].incarnation += 1

    assert "has restarted" in run.until(40).status.waiting
    assert length_s(run) == 330


def test_failed_calls_extend_each_step_and_reject_after_ten_minutes() -> None:
    run = after_reports(("shop", Counts(2, 2), quick(20)))

    assert "may fail more often than the old version, so this step" in run.until(50).status.waiting
    assert "so its canary lasts up to" in run.until(599).status.waiting
    assert "failed 2 of 2 calls" in run.until(601).rollout.why
    assert run.rule.rejected == (NEW,)


def test_canary_ends_once_good_calls_outweigh_a_failed_one() -> None:
    run = after_reports(("shop", Counts(1, 1), quick(20))).until(200)

    run.new = GOOD
    run.consumers = [Consumer()]

    assert run.until(230).rollout.label == "passed"


@pytest.mark.parametrize("is_reported_by_providers", [False, True])
def test_fix_for_a_failing_version_is_accepted_at_once(is_reported_by_providers: bool) -> None:
    new = Version(errors=0, has_hook=is_reported_by_providers)
    old = Version(errors=1, has_hook=is_reported_by_providers)
    caller = Consumer(calls_per_s=20, lost_reports=is_reported_by_providers)

    run = Run(new, old, [caller], RolloutPlan(hold_ms=600_000)).until(40)

    assert run.rollout.state == "completed"
    assert "accepted at once" in run.rollout.why


@pytest.mark.parametrize(
    ("new", "old"),
    [(BROKEN, BROKEN), (GOOD, Version(errors=0.4)), (Version(crashes_every_s=2), BROKEN)],
    ids=["no better", "old mostly works", "restarts"],
)
def test_canary_that_is_no_plain_fix_is_not_accepted_early(new: Version, old: Version) -> None:
    assert Run(new, old).until(90).rollout.state != "completed"


@pytest.mark.parametrize("new", [Version(errors=0, redirects=1), Version(errors=0, not_found=1)])
def test_fix_that_turns_calls_away_takes_its_steps(new: Version) -> None:
    assert Run(new, BROKEN).until(60).rollout.state == "running"


def test_suspicion_is_shown_during_the_hold() -> None:
    status = after_reports(("shop", Counts(1, 1), quick(20))).status

    assert status.hold_left_ms
    assert status.waiting == f"Version {NEW} may fail more often than the old version."


def test_fix_waits_for_the_end_of_a_pause() -> None:
    run = Run(GOOD, BROKEN)
    run.pause()

    assert run.until(60).rollout.state == "paused"


def test_fix_waits_for_the_external_check() -> None:
    run = Run(GOOD, BROKEN, plan=RolloutPlan(check_url=CHECK_URL))
    assert run.until(40).rollout.state == "running"

    run.progress.note_check("")

    assert run.until(41).rollout.state == "completed"


def test_version_that_only_redirects_is_rejected() -> None:
    run = Run(ONLY_REDIRECTS)

    assert run.outcome() == "rolled_back"
    assert "responds to most calls with a redirect" in run.rollout.why


@pytest.mark.parametrize(
    ("new", "old"),
    [
        (Version(redirects=0.3), Version()),
        (ONLY_REDIRECTS, ONLY_REDIRECTS),
        (GOOD, ONLY_REDIRECTS),
    ],
    ids=["moved page", "link shortener", "slower fix"],
)
def test_other_redirects_reject_nothing(new: Version, old: Version) -> None:
    assert Run(new, old).outcome() == "completed"
