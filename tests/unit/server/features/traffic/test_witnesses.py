"""Test whose reports decide a rollout, in simulations."""

from dataclasses import replace

import pytest

from tests.unit.server.features.traffic.simulation import NEW, Consumer, Run, Version
from tests.unit.server.features.traffic.test_comparison import FAST, fixed, quick
from tests.unit.server.features.traffic.test_progress import FAILING, GOOD, HOOKED, SHORT, SLOW
from waypost._protocol.rollout_plan import RolloutPlan
from waypost._protocol.traffic import Counts
from waypost._server.features.traffic.rollouts.witnesses import IDENTITIES_MAX, PROVIDERS

ACCUSER = fixed(Counts(10**6, 10**6), quick(10**8), "liar")
PRAISER = fixed(quick(10**6), Counts(10**6, 10**5, {FAST + 9: 9 * 10**5}), "liar")
SHOP = Consumer()


def test_contradicted_tenant_pauses_the_rollout() -> None:
    runs = [Run(consumers=[SHOP, ACCUSER], seed=n).until(60).rollout for n in range(20)]

    assert {(each.state, each.disputed_by, each.decided_by) for each in runs} == {
        ("paused", "liar", ("liar", "shop"))
    }


def test_subjects_of_one_rule_have_one_vote_and_can_be_overruled() -> None:
    liars = [replace(ACCUSER, identity=f"s{number}@guest") for number in range(3)]
    run = Run(Version(), consumers=[SHOP, *liars], plan=SHORT).until(60)
    assert (run.rollout.state, run.rollout.disputed_by) == ("paused", "@guest")

    run.resume()

    assert run.outcome() == "completed"


@pytest.mark.parametrize("is_restarted", [False, True])
def test_dispute_does_not_hide_the_fault_that_another_tenant_proves(is_restarted: bool) -> None:
    run = Run(Version(), consumers=[SHOP, ACCUSER], plan=RolloutPlan(steps=(10, 100))).until(40)
    assert run.rollout.disputed_by == "liar"
    if is_restarted:
        run.restart_node()

    run.consumers, run.new = [SHOP, fixed(quick(100), quick(900), "web")], SLOW
    run.until(100)

    assert (run.rollout.state, run.rollout.decided_by) == ("rolled_back", ("shop", "liar"))
    assert "is slower" in run.rollout.why


def test_tenant_that_sustains_a_doubt_is_named_and_can_be_overruled() -> None:
    run = Run(Version(), consumers=[SHOP, ACCUSER], plan=SHORT).until(5)
    run.consumers = [SHOP, fixed(quick(1), quick(1), "liar")]

    assert "may be worse" in run.until(200).status.waiting
    assert (run.until(350).rollout.state, run.rollout.disputed_by) == ("paused", "liar")
    run.resume()
    assert run.outcome() == "completed"


ONLY_NEW = Consumer("keyed", invents={NEW: Counts(50, 50)})


def test_failing_tenant_without_old_calls_prevents_the_promotion() -> None:
    run = Run(Version(), consumers=[SHOP, ONLY_NEW], plan=SHORT)

    assert (run.outcome(), run.rollout.step, run.rollout.disputed_by) == ("paused", 0, "keyed")


def test_short_outage_of_a_tenant_without_old_calls_only_delays_the_rollout() -> None:
    run = Run(Version(), consumers=[SHOP, ONLY_NEW], plan=SHORT).until(60)

    run.consumers = [SHOP, replace(ONLY_NEW, invents={NEW: quick(50)})]

    assert run.outcome() == "completed"


@pytest.mark.parametrize(("tenant", "name"), [(ACCUSER, "liar"), (ONLY_NEW, "keyed")])
def test_missed_deadline_names_the_tenant_that_caused_it(tenant: Consumer, name: str) -> None:
    plan = RolloutPlan(steps=(50, 100), hold_ms=20_000, deadline_ms=90_000)
    run = Run(Version(), consumers=[SHOP, tenant], plan=plan).until(100)

    assert (run.rollout.state, run.rollout.decided_by) == ("rolled_back", (name,))


def test_fault_that_one_subject_of_the_only_tenant_sees_rolls_back() -> None:
    consumers = [Consumer(f"s{number}@prod", 40) for number in range(5)]
    run = Run(replace(GOOD, fails_for="s0@prod"), consumers=consumers).until(90)

    assert (run.rollout.state, run.rollout.decided_by) == ("rolled_back", ("@prod",))


def test_two_tenants_roll_back_against_a_third() -> None:
    run = Run(FAILING, consumers=[SHOP, Consumer("web"), PRAISER]).until(90)

    assert (run.rollout.state, set(run.rollout.decided_by)) == ("rolled_back", {"shop", "web"})


def test_only_busy_consumer_decides_alone() -> None:
    run = Run(FAILING, consumers=[SHOP, Consumer("cron", 1)])

    assert run.until(40).rollout.state == "rolled_back"


def test_newcomer_cannot_contradict_an_earlier_caller() -> None:
    run = Run(FAILING, consumers=[SHOP, replace(PRAISER, is_newcomer=True)])

    assert run.until(40).rollout.state == "rolled_back"


@pytest.mark.parametrize("calls_per_s", [0.2, 4])
def test_newcomer_cannot_roll_back_a_service_with_little_traffic(calls_per_s: float) -> None:
    consumers = Consumer(calls_per_s=calls_per_s), replace(ACCUSER, is_newcomer=True)

    rollout = Run(consumers=consumers).until(60).rollout

    assert (rollout.state, rollout.disputed_by) == ("paused", "liar")


def test_newcomer_rolls_back_if_it_is_the_only_caller() -> None:
    run = Run(FAILING, consumers=[replace(SHOP, is_newcomer=True)]).until(45)

    assert (run.rollout.state, run.rollout.decided_by) == ("rolled_back", ("shop",))


def test_providers_contradict_a_newcomer_with_the_calls_of_unreported_callers() -> None:
    newcomer = replace(fixed(Counts(2, 2), quick(20), "guest"), is_newcomer=True)
    run = Run(HOOKED, HOOKED, [replace(SHOP, lost_reports=1), newcomer], SHORT)

    assert (run.outcome(), run.rollout.decided_by) == ("paused", ("guest", PROVIDERS))


def test_providers_confirm_the_fault_that_one_tenant_reports() -> None:
    new = replace(GOOD, fails_for="billing", has_hook=True)
    run = Run(new, HOOKED, [SHOP, Consumer("billing", 50)]).until(90)

    assert run.rollout.state == "rolled_back"
    assert set(run.rollout.decided_by) == {"billing", PROVIDERS}


def test_providers_roll_back_although_the_reporting_consumer_sees_no_fault() -> None:
    run = Run(replace(FAILING, has_hook=True), HOOKED, [replace(SHOP, lost_reports=1), PRAISER])

    assert (run.until(60).rollout.state, run.rollout.decided_by) == ("rolled_back", (PROVIDERS,))


@pytest.mark.parametrize(("version", "is_newcomer"), [(HOOKED, False), (Version(), True)])
def test_invented_calls_pass_no_step(version: Version, is_newcomer: bool) -> None:
    consumers = Consumer(calls_per_s=2), replace(PRAISER, is_newcomer=is_newcomer)

    assert Run(version, version, consumers).until(600).rollout.step == 0


@pytest.mark.parametrize(
    ("identity", "version", "plan"),
    [
        ("guest", HOOKED, SHORT),
        ("deployer", Version(), SHORT),
        ("job@ci", Version(), RolloutPlan(steps=(50, 100), hold_ms=0, witnesses=("@ci",))),
    ],
    ids=["confirmed", "operator", "named"],
)
def test_good_calls_of_a_newcomer_count_for_a_reason(
    identity: str, version: Version, plan: RolloutPlan
) -> None:
    run = Run(version, version, [Consumer(identity, is_newcomer=True)], plan)

    assert run.outcome() == "completed"


@pytest.mark.parametrize(("new", "old"), [(HOOKED, Version()), (Version(), HOOKED)])
def test_consumers_decide_if_only_one_version_has_the_hook(new: Version, old: Version) -> None:
    assert Run(new, old, plan=SHORT).outcome() == "completed"


def test_only_named_witnesses_are_heard() -> None:
    plan = RolloutPlan(steps=(50, 100), hold_ms=20_000, witnesses=("shop",))

    assert Run(Version(), consumers=[SHOP, ACCUSER], plan=plan).outcome() == "completed"


def test_identities_above_the_limit_still_count() -> None:
    run = Run(FAILING)
    for number in range(IDENTITIES_MAX):
        run.progress._witnesses.add_called(f"idle{number}", [])

    assert run.until(40).rollout.state == "rolled_back"


def test_call_that_both_sides_report_counts_once_toward_a_step() -> None:
    both = fixed(quick(2), quick(2))
    run = Run(Version(), consumers=[both, replace(both, source="provider")], plan=SHORT)

    assert "Too little traffic" in run.until(100).status.waiting
    figures = run.status.new
    assert figures is not None
    assert (figures.requests, figures.unaccounted) == (40, 0)


PROBES = replace(fixed(quick(5), quick(5)), source="provider")


@pytest.mark.parametrize("new", [FAILING, SLOW], ids=["failing", "slow"])
def test_probes_do_not_hide_a_fault(new: Version) -> None:
    run = Run(replace(new, has_hook=True), HOOKED, [replace(SHOP, lost_reports=1), PROBES])

    assert run.until(120).rule.shares[NEW] == 0


def test_probes_do_not_pass_the_first_step() -> None:
    run = Run(consumers=[PROBES]).until(600)

    assert run.rollout.step == 0
    assert "Too little traffic" in run.status.waiting
