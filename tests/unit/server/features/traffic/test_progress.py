"""Test the decisions of a rollout in simulations."""

import random
from collections import Counter

import pytest
from msgspec.structs import replace

from tests.unit.server.features.traffic.simulation import (
    FAILING,
    GOOD,
    NEW,
    OLD,
    SLOW,
    Reporter,
    Run,
    Service,
    Version,
)
from waypost._protocol.routing import RoutingRule
from waypost._protocol.traffic import Counts, bucket_of
from waypost._server.features.traffic.rollouts.comparison import IDENTITIES_MAX
from waypost._server.features.traffic.rollouts.progress import Progress, in_state

FAST = bucket_of(1_000_000)


def run_of(new: Version, *rates: float, seed: int = 0, old: Version = GOOD) -> Run:
    """Return a rollout with one identity for each rate of calls."""
    rng = random.Random(seed)
    service = Service(rng, new, old)
    return Run(rng, [(f"c{at}", service.consumer(rate)) for at, rate in enumerate(rates)])


def fixed(new: Counts, old: Counts) -> Reporter:
    return lambda _rule, _seconds: {NEW: new, OLD: old}


FAKED_FAILURES = fixed(Counts(10**6, 10**6), Counts(10**8, 0, {FAST: 10**8}))
FAKED_SUCCESSES = fixed(
    Counts(10**6, 0, {FAST: 10**6}), Counts(10**6, 10**5, {FAST + 9: 9 * 10**5})
)


def with_reporter(run: Run, reporter: Reporter) -> Run:
    return Run(run.rng, [*run.consumers, ("liar", reporter)])


@pytest.mark.parametrize("count", [100, pytest.param(1_000, marks=pytest.mark.prove)])
@pytest.mark.parametrize("new", [FAILING, SLOW], ids=["failing", "slow"])
def test_bad_version_is_rolled_back_within_30_s(new: Version, count: int) -> None:
    states = Counter(run_of(new, 200, seed=n).until(30).rollout.state for n in range(count))

    print(states)
    assert states["rolled_back"] >= 0.95 * count


@pytest.mark.parametrize("count", [10, pytest.param(1_000, marks=pytest.mark.prove)])
@pytest.mark.timeout(600)
def test_equally_good_version_completes(count: int) -> None:
    states = Counter(run_of(GOOD, 200, seed=n).until(900).rollout.state for n in range(count))

    print(states)
    assert states["completed"] >= 0.99 * count


def test_steps_follow_the_hold_time() -> None:
    run = run_of(GOOD, 200)

    shares = [run.until(second).rule.shares for second in (119, 121, 241, 361)]

    assert shares == [{OLD: 100 - new, NEW: new} for new in (1, 10, 50, 100)]
    assert run.rollout.state == "completed"


def test_late_clock_does_not_lengthen_the_hold_time() -> None:
    run = Run(random.Random(0), [], hold_s=0)

    assert run.progress.status("orders", -5).hold_left_ms == 0


def test_last_step_below_100_is_held_and_stays() -> None:
    run = run_of(GOOD, 200)
    run = Run(run.rng, run.consumers, steps=(10, 30))

    assert run.until(239).rollout.state == "running"
    assert (run.until(241).rollout.state, run.rule.shares) == ("completed", {OLD: 70, NEW: 30})


@pytest.mark.parametrize(("new", "words"), [(FAILING, "calls failed"), (SLOW, "its p90 was")])
def test_rollback_restores_the_shares_and_gives_figures(new: Version, words: str) -> None:
    run = run_of(new, 70, 70, 60).until(60)

    assert (run.rollout.state, run.rule.shares) == ("rolled_back", {OLD: 100, NEW: 0})
    assert words in run.rollout.why


@pytest.mark.parametrize("seed", range(5))
def test_outage_of_both_versions_causes_no_rollback(seed: int) -> None:
    rng = random.Random(seed)
    service = Service(rng, GOOD)
    run = Run(rng, [("shop", service.consumer(200))]).until(rng.randrange(300))

    service.errors = {OLD: 0.3, NEW: 0.3}
    run.until(run.second + 30)

    assert run.rollout.state == "running"


def test_fault_is_found_after_a_long_good_period() -> None:
    rng = random.Random(0)
    service = Service(rng, GOOD)
    run = Run(rng, [("shop", service.consumer(50))], steps=(10, 100), hold_s=3_600).until(1_000)

    service.errors[NEW] = 0.2

    assert run.until(1_040).rollout.state == "rolled_back"


def quick(calls: int, *, client_errors: int = 0, overdue: int = 0) -> Counts:
    return Counts(calls, 0, {FAST: calls} if calls else {}, client_errors, overdue)


@pytest.mark.parametrize(
    ("new", "old", "words"),
    [
        (quick(8, overdue=2), quick(990), "hangs more often"),
        (quick(0, overdue=10), quick(990), "hangs more often"),
        (quick(10, client_errors=10), quick(990, client_errors=99), "more client errors"),
        (quick(80, overdue=20), quick(800, overdue=200), "passed"),
        (quick(100, client_errors=50), quick(1_000, client_errors=500), "passed"),
        (quick(100, client_errors=4), quick(1_000), "passed"),
    ],
)
def test_hangs_and_client_errors_are_compared(new: Counts, old: Counts, words: str) -> None:
    run = Run(random.Random(0), [("shop", fixed(new, old))])

    assert words in run.until(30 if words != "passed" else 400).rollout.why


@pytest.mark.parametrize(
    ("new", "old"),
    [
        (Counts(100, 0, {bucket_of(49 * 10**8): 100}, overdue=9), {bucket_of(45 * 10**8): 100}),
        (Counts(100, 0, {FAST: 100}, overdue=5), {FAST: 1_000, bucket_of(60 * 10**9): 90}),
    ],
    ids=["slow service", "long polls from before a step"],
)
def test_usual_long_calls_are_no_hangs(new: Counts, old: dict[int, int]) -> None:
    counts = Counts(sum(old.values()), 0, old, overdue=50 * (FAST in old))
    run = Run(random.Random(0), [("shop", fixed(new, counts))])

    assert run.until(400).rollout.state == "completed"


def test_single_burst_of_errors_causes_no_rollback() -> None:
    run = run_of(GOOD, 200).until(1)

    run.progress.add("c0", {NEW: Counts(30, 30), OLD: Counts(300, 0, {FAST: 300})})

    assert run.until(600).rollout.state == "completed"


def test_tiny_differences_cause_no_rollback_under_heavy_traffic() -> None:
    calls = 10**6
    new = Counts(calls, 500, {bucket_of(2_000_000): calls - 500})
    run = Run(random.Random(0), [("shop", fixed(new, Counts(calls, 0, {FAST: calls})))])

    assert run.until(400).rollout.state == "completed"


def test_consumers_with_different_workloads_are_not_compared() -> None:
    def report(new: int, old: int, bucket: int) -> Reporter:
        return fixed(Counts(new, 0, {bucket: new}), Counts(old, 0, {bucket: old}))

    consumers = [("batch", report(900, 100, FAST + 20)), ("shop", report(100, 9_000, FAST))]

    assert Run(random.Random(0), consumers).until(400).rollout.state == "completed"


@pytest.mark.parametrize(
    ("rates", "has_instance", "words"),
    [
        ((), True, "No consumer or provider reports traffic"),
        ((2,), True, "Too little traffic"),
        ((200,), False, "no healthy instance"),
    ],
)
def test_waiting_rollout_reports_the_reason(
    rates: tuple[float, ...], has_instance: bool, words: str
) -> None:
    run = run_of(GOOD, *rates)
    run.has_instance = has_instance

    assert (run.until(500).rollout.state, run.rollout.step) == ("running", 0)
    assert words in run.waiting


def test_rollout_waits_without_calls_to_the_old_version() -> None:
    run = Run(random.Random(0), [("shop", fixed(Counts(99, 0, {FAST: 99}), Counts()))]).until(500)

    assert run.rollout.step == 0
    assert "cannot be compared" in run.waiting


def test_rollout_waits_while_both_versions_fail_every_call() -> None:
    run = run_of(Version(errors=1), 200, old=Version(errors=1)).until(500)

    assert (run.rollout.state, run.rollout.step) == ("running", 0)
    assert "Both versions fail" in run.waiting


def test_version_that_loses_its_instances_is_rolled_back() -> None:
    run = run_of(GOOD, 200).until(10)

    run.has_instance = False

    assert run.until(69).rollout.state == "running"
    assert run.until(71).rollout.state == "rolled_back"


def test_one_identity_cannot_force_a_rollback() -> None:
    runs = [with_reporter(run_of(GOOD, 200, seed=n), FAKED_FAILURES).until(60) for n in range(30)]

    assert {(run.rollout.state, run.rollout.disputed_by) for run in runs} == {("paused", "liar")}


def test_subjects_of_one_rule_cannot_force_a_rollback() -> None:
    honest = run_of(GOOD, 200)
    liars = [(f"s{number}@guest", FAKED_FAILURES) for number in range(3)]
    run = Run(honest.rng, [*honest.consumers, *liars]).until(60)
    assert (run.rollout.state, run.rollout.disputed_by) == ("paused", "@guest")

    rule = replace(run.rule, rollout=replace(run.rollout, overruled=("@guest",)))
    run.write(in_state(rule, "running", "", 60_000))

    assert run.until(500).rollout.state == "completed"


def test_subjects_of_the_only_rule_check_each_other() -> None:
    def in_one_rule(run: Run) -> Run:
        return Run(run.rng, [(f"{name}@prod", each) for name, each in run.consumers])

    run = in_one_rule(with_reporter(run_of(GOOD, 200), FAKED_FAILURES)).until(60)

    assert (run.rollout.state, run.rollout.disputed_by) == ("paused", "liar@prod")
    assert in_one_rule(run_of(FAILING, 100, 100)).until(40).rollout.state == "rolled_back"


def test_overruled_identity_is_ignored() -> None:
    run = with_reporter(run_of(GOOD, 200), FAKED_FAILURES).until(60)

    rule = replace(run.rule, rollout=replace(run.rollout, overruled=("liar",)))
    run.write(in_state(rule, "running", "", 60_000))

    assert run.until(500).rollout.state == "completed"


def test_one_identity_cannot_hide_a_bad_version() -> None:
    assert with_reporter(run_of(FAILING, 100, 100), FAKED_SUCCESSES).until(90).rule.shares[NEW] == 0


def test_only_busy_consumer_decides_alone() -> None:
    assert run_of(FAILING, 200, 1).until(40).rollout.state == "rolled_back"


def test_paused_rollout_keeps_its_step_but_still_rolls_back() -> None:
    good, bad = run_of(GOOD, 200), run_of(FAILING, 200)
    for run in good, bad:
        run.write(in_state(run.rule, "paused", "", 0))

    assert good.until(300).rule.shares[NEW] == 1
    assert bad.until(300).rollout.state == "rolled_back"


def test_restarted_node_needs_new_calls_before_the_next_step() -> None:
    run = run_of(GOOD, 200).until(119)

    run.progress = Progress(run.rule, 119_000)

    assert run.until(130).rollout.step == 0
    assert run.until(160).rollout.step == 1


def test_identities_above_the_limit_still_count() -> None:
    def idle(_rule: RoutingRule, _seconds: float) -> dict[str, Counts]:
        return {}

    run = run_of(FAILING, 200)
    run = Run(run.rng, [*((f"idle{n}", idle) for n in range(IDENTITIES_MAX)), *run.consumers])
    for name, _ in run.consumers[:-1]:
        run.progress.add(name, {})

    assert run.until(40).rollout.state == "rolled_back"


def test_rollout_waits_while_a_version_is_only_suspect() -> None:
    run = run_of(GOOD, 200)
    run.is_confirmed = False

    assert (run.until(200).rollout.step, run.rollout.state) == (0, "running")
    assert "only suspect" in run.waiting
    run.is_confirmed = True
    assert run.until(205).rollout.step == 0  # The calls of the meantime do not count.
    assert run.until(300).rollout.step == 1
