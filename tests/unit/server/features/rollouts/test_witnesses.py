"""Test whose reports decide a rollout, in simulations."""

from dataclasses import replace

import pytest

from tests.unit.server.features.rollouts.samples import (
    FAILING,
    FAST,
    GOOD,
    HOOKED,
    SHORT,
    SLOW,
    after_reports,
    fixed,
    quick,
    two_steps,
)
from tests.unit.server.features.rollouts.simulation import NEW, Consumer, Run, Version
from waypost._base.protocol.reports.traffic import Counts
from waypost._base.protocol.routing.rollout_plan import RolloutPlan
from waypost._server.features.rollouts.witnesses import IDENTITIES_MAX, PROVIDERS

ACCUSER = fixed(Counts(10**6, 10**6), quick(10**8), "liar")
PRAISER = fixed(quick(10**6), Counts(10**6, 10**5, {FAST + 9: 9 * 10**5}), "liar")
SHOP = Consumer()


ONLY_NEW = Consumer("keyed", invents={NEW: Counts(50, 50)})


def test_earlier_caller_rejects_a_version_under_its_own_name() -> None:
    run = Run(HOOKED, HOOKED, [SHOP, Consumer("web"), ACCUSER]).until(30)

    assert (run.rollout.state, run.rollout.decided_by) == ("rolled_back", ("liar",))


def test_successes_of_one_caller_do_not_hide_the_failures_of_another() -> None:
    run = Run(FAILING, consumers=[SHOP, PRAISER]).until(30)

    assert (run.rollout.state, run.rollout.decided_by) == ("rolled_back", ("shop",))


def test_doubt_neither_rejects_nor_passes_a_version() -> None:
    doubter = fixed(Counts(100, 40), quick(1_000), "web")
    run = Run(Version(), consumers=[SHOP, doubter], plan=SHORT).until(5)
    run.consumers = [SHOP]

    assert (run.outcome(), run.rollout.label) == ("completed", "not measured")
    assert "may fail more often" in run.rollout.why


def test_failing_caller_without_old_calls_rejects_the_version() -> None:
    run = Run(Version(), consumers=[SHOP, ONLY_NEW], plan=SHORT)

    assert (run.outcome(), run.rollout.decided_by) == ("rolled_back", ("keyed",))


@pytest.mark.slow
def test_short_outage_of_a_caller_without_old_calls_rejects_nothing() -> None:
    run = Run(Version(), consumers=[SHOP, ONLY_NEW]).until(30)

    run.consumers = [SHOP, replace(ONLY_NEW, invents={NEW: quick(50)})]

    assert run.outcome() == "completed"


def test_fault_that_one_subject_of_the_only_tenant_sees_rolls_back() -> None:
    consumers = [Consumer(f"s{number}@prod", 40) for number in range(5)]
    run = Run(replace(GOOD, fails_for="s0@prod"), consumers=consumers).until(90)

    assert (run.rollout.state, run.rollout.decided_by[0]) == ("rolled_back", "s0@prod")


def test_providers_roll_back_although_the_reporting_consumer_sees_no_fault() -> None:
    run = Run(replace(FAILING, has_hook=True), HOOKED, [replace(SHOP, lost_reports=1), PRAISER])

    assert (run.until(60).rollout.state, run.rollout.decided_by) == ("rolled_back", (PROVIDERS,))


@pytest.mark.parametrize(("version", "is_late"), [(HOOKED, False), (Version(), True)])
def test_invented_calls_pass_no_version(version: Version, is_late: bool) -> None:
    consumers = Consumer(calls_per_s=0.5), replace(PRAISER, is_late=is_late)

    assert Run(version, version, consumers).until(600).rollout.label == "not measured"


@pytest.mark.parametrize(
    ("identity", "version", "plan"),
    [
        ("deployer", Version(), SHORT),
        ("job@ci", Version(), RolloutPlan(steps=(50, 100), witnesses=("@ci",))),
    ],
    ids=["operator", "named"],
)
def test_good_calls_of_a_late_caller_count_for_a_reason(
    identity: str, version: Version, plan: RolloutPlan
) -> None:
    run = Run(version, version, [Consumer(identity, is_late=True)], plan)

    assert run.until(180).rollout.label == "passed"


@pytest.mark.parametrize(("new", "old"), [(HOOKED, Version()), (Version(), HOOKED)])
def test_consumers_decide_if_only_one_version_has_the_hook(new: Version, old: Version) -> None:
    assert Run(new, old, plan=SHORT).until(60).rollout.label == "passed"


def test_only_named_witnesses_are_heard() -> None:
    plan = RolloutPlan(steps=(50, 100), hold_ms=20_000, witnesses=("shop",))

    assert Run(Version(), consumers=[SHOP, ACCUSER], plan=plan).outcome() == "completed"


def test_identities_above_the_limit_still_count() -> None:
    run = Run(FAILING)
    for number in range(IDENTITIES_MAX):
        run.progress.witnesses.add(f"idle{number}", [])

    assert run.until(40).rollout.state == "rolled_back"


def test_call_that_both_sides_report_counts_once() -> None:
    both = fixed(quick(2), quick(2))
    run = Run(Version(), consumers=[both, replace(both, source="provider")], plan=two_steps(51))

    figures = run.until(100).status.new
    assert figures is not None
    assert (figures.requests, figures.unaccounted) == (40, 0)
    assert run.until(105).rollout.label == "not measured"


PROBES = replace(fixed(quick(5), quick(5)), source="provider")


@pytest.mark.parametrize("new", [FAILING, SLOW], ids=["failing", "slow"])
def test_probes_do_not_hide_a_fault(new: Version) -> None:
    run = Run(replace(new, has_hook=True), HOOKED, [replace(SHOP, lost_reports=1), PROBES])

    assert run.until(120).shares[NEW] == 0


def test_probes_alone_pass_no_version() -> None:
    run = Run(consumers=[replace(PROBES, is_late=True)])

    assert (run.outcome(), run.rollout.label) == ("completed", "not measured")


@pytest.mark.parametrize("witness", ["shop", PROVIDERS])
@pytest.mark.parametrize(
    ("new", "old", "state"),
    [
        (Counts(3, 2), quick(1), "rolled_back"),
        (Counts(3, 3), Counts(), "rolled_back"),
        (Counts(21, 21), Counts(20, 9), "rolled_back"),
        (Counts(21, 21), Counts(1, 1), "rolled_back"),
        (Counts(2, 2), quick(9), "rolled_back"),
        (Counts(1, 1), Counts(), "rolled_back"),
        (Counts(1, 1), Counts(2, 2), "completed"),
        (Counts(4, 2), quick(9), "completed"),
        (Counts(3, 3), Counts(3, 2), "completed"),
        (Counts(5, 3), Counts(7, 3), "completed"),
        (Counts(2, 2), Counts(50, 1), "rolled_back"),
    ],
)
def test_mostly_failed_calls_reject_a_version_unless_the_old_one_fails_too(
    witness: str, new: Counts, old: Counts, state: str
) -> None:
    assert after_reports((witness, new, old)).outcome() == state


def test_failures_of_short_jobs_add_up_beside_a_busy_caller() -> None:
    jobs = [(f"job{number}@ci", Counts(1, 1), quick(1)) for number in range(3)]
    run = after_reports(*jobs, ("shop", quick(100), quick(100)))

    assert (run.until(5).rollout.is_failing, run.outcome()) == (True, "rolled_back")
    assert "failed 3 of 3 calls, against 0 of 3" in run.rollout.why


def test_one_failed_call_of_one_caller_rejects_no_version_that_serves_the_others() -> None:
    run = after_reports(("job", Counts(1, 1), quick(1)), ("shop", quick(100), quick(100)))

    assert (run.outcome(), run.rollout.label) == ("completed", "not measured")


def test_one_of_two_callers_cannot_end_a_canary_with_invented_errors() -> None:
    liar = fixed(quick(10**6), Counts(10**6, 10**6), "liar")

    assert Run(consumers=[SHOP, liar]).until(90).rollout.state == "running"


def test_route_that_fails_on_both_versions_is_no_fault_beside_outside_traffic() -> None:
    broken = Counts(5, 5)
    run = after_reports(("shop", broken, broken), (PROVIDERS, broken, Counts(500, 5)))

    assert run.outcome() == "completed"


@pytest.mark.slow
def test_outage_of_both_versions_in_the_last_step_is_no_fault() -> None:
    run = Run(Version(), outage=lambda second: (float(second > 30), 1.0))

    assert run.outcome() == "completed"


@pytest.mark.parametrize(
    ("consumer", "words"),
    [
        (Consumer(lost_reports=1), "No caller has reported"),
        (Consumer(calls_per_s=0), "too few calls"),
        (Consumer(calls_per_s=0.5), "too few calls"),
        (Consumer(is_late=True), "before the canary began"),
    ],
)
def test_verdict_says_why_a_version_was_not_measured(consumer: Consumer, words: str) -> None:
    assert words in Run(HOOKED, HOOKED, [consumer], SHORT).until(60).rollout.why
