"""Tests for pools that follow a routing rule."""

from collections import Counter
from collections.abc import Callable
from random import Random

import pytest
from msgspec.structs import replace

from tests.support.routing import canary_rule, rejecting_rule
from tests.unit.client.balance.records import record
from waypost._base.protocol.calls.call_settings import PolicyName
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.outcome import Outcome
from waypost._client.balance.policy_names import POLICIES
from waypost._client.balance.pool import ServicePool
from waypost.errors import NoInstance
from waypost.model import Record

EVERY_POLICY = pytest.mark.parametrize("policy", POLICIES)
SPLIT = RoutingRule({"old": 80, "new": 20})
ROLLOUT = canary_rule("new", 20)
MS = 1_000_000

Behavior = Callable[[TrackedEndpoint], tuple[int, Outcome]]


def fleet(**counts: int) -> list[Record]:
    return [record(f"{v}-{i}", version=v) for v, count in counts.items() for i in range(count)]


def only(prefix: str, outcome: Outcome, elapsed_ns: int = MS) -> Behavior:
    return lambda each: (elapsed_ns, outcome) if each.id.startswith(prefix) else (MS, "success")


class Consumer:
    def __init__(
        self, records: list[Record], rule: RoutingRule | None, policy: PolicyName, zone: str = ""
    ) -> None:
        self.now_ns = 0
        self.pool = ServicePool(
            policy, random=Random(1).random, clock=lambda: self.now_ns, zone=zone
        )
        self.pool.replace(records, rule=rule)

    def call(self, count: int, behavior: Behavior = lambda _: (MS, "success")) -> Counter[str]:
        """Make calls, and count them by version and by instance."""
        calls = Counter[str]()
        for _ in range(count):
            self.pool.start(endpoint := self.pool.pick())
            self.now_ns += MS
            self.pool.finish(endpoint, *behavior(endpoint))
            calls.update((endpoint.id, endpoint.instance.version))
        return calls


@EVERY_POLICY
def test_shares_ignore_replicas_weights_zones_and_slow_start(policy: PolicyName) -> None:
    old = [record(f"old-{i}", version="old", zone="far", weight=1) for i in range(2)]
    new = [record(f"new-{i}", version="new", zone="near", weight=50) for i in range(7)]
    consumer = Consumer([old[0], *new, *fleet(unlisted=3)], SPLIT, policy, zone="near")
    consumer.call(1)
    consumer.now_ns += 20_000 * MS
    consumer.call(1)
    consumer.pool.replace([*old, *new, *fleet(unlisted=3)], rule=SPLIT)
    consumer.pool.weigh({"old-0": 0.1, "old-1": 0.1})

    calls = consumer.call(500)

    assert consumer.pool.find("old-1").why == "slow start"
    assert calls["new"] == pytest.approx(100, abs=3)
    assert calls["old"] + calls["new"] == 500


def test_policy_chooses_within_the_version() -> None:
    weights = {"a": 3, "b": 1}
    records = [record(name, version="old", weight=weight) for name, weight in weights.items()]
    calls = Consumer([*records, *fleet(new=1)], SPLIT, "weighted").call(500)

    assert (calls["a"], calls["b"]) == pytest.approx((300, 100), abs=3)


@pytest.mark.slow
def test_processes_that_make_one_call_are_unbiased() -> None:
    rng, records, calls = Random(1), fleet(old=1, new=1), Counter[str]()
    for _ in range(1_000):
        pool = ServicePool("random", random=rng.random, clock=lambda: 0)
        pool.replace(records, rule=SPLIT)
        calls[pool.pick().id] += 1

    assert calls["new-0"] == pytest.approx(200, abs=40)


@pytest.mark.slow
def test_shares_stay_exact_despite_frequent_changes() -> None:
    consumer, versions = Consumer([], None, "random"), []
    for _ in range(600):
        consumer.pool.replace(fleet(old=1, new=1), rule=RoutingRule({"old": 50, "new": 50}))
        versions.append(consumer.pool.pick().instance.version)

    assert versions[::2].count("new") == pytest.approx(150, abs=3)
    assert versions[1::2].count("new") == pytest.approx(150, abs=3)


def test_share_of_unhealthy_version_goes_to_the_others() -> None:
    rule = RoutingRule({"a": 50, "b": 40, "c": 10})
    records = [record("a-0", version="a", health="critical"), *fleet(b=1, c=1, d=1)]
    calls = Consumer(records, rule, "round_robin").call(200)

    assert (calls["b"], calls["c"], calls["d"]) == pytest.approx((160, 40, 0), abs=2)


@pytest.mark.parametrize("rule", [None, RoutingRule({"gone": 100})])
def test_calls_are_balanced_normally_once_no_split_applies(rule: RoutingRule | None) -> None:
    consumer = Consumer(fleet(old=1, new=3), SPLIT, "round_robin")
    consumer.pool.replace(fleet(old=1, new=3), rule=rule)

    assert consumer.call(100)["new"] == 75


@EVERY_POLICY
@pytest.mark.parametrize("count", [1, 4])
def test_ejected_version_loses_its_share_temporarily(policy: PolicyName, count: int) -> None:
    consumer = Consumer(fleet(old=2, new=count, unlisted=5), SPLIT, policy)
    consumer.call(300, only("new", "failed_after_sending"))

    assert consumer.call(100)["old"] == 100
    assert "new-0 gets 0% (ejected because" in str(consumer.pool.explain(None))
    consumer.now_ns += 400_000 * MS
    assert consumer.call(200)["new"] == pytest.approx(40, abs=3)


def test_ejected_version_returns_if_the_others_fail_too() -> None:
    consumer = Consumer(fleet(old=2, new=1), SPLIT, "round_robin")
    consumer.call(100, only("new", "failed_before_sending"))

    assert consumer.call(100, only("old", "failed_before_sending"))["new"] > 80


def test_version_without_share_is_no_fallback() -> None:
    consumer = Consumer(fleet(old=2, new=2), RoutingRule({"old": 100}), "round_robin")

    assert consumer.call(100, only("old", "failed_before_sending"))["new"] == 0
    assert consumer.pool.pick_except(["old-0"]).id == "old-1"
    with pytest.raises(NoInstance, match="tried all 2"):
        consumer.pool.pick_except(["old-0", "old-1"])


@EVERY_POLICY
@pytest.mark.parametrize(
    ("rule", "behavior"),
    [
        (ROLLOUT, only("new", "failed_before_sending")),
        (ROLLOUT, only("new", "failed_after_sending")),
        (ROLLOUT, only("new", "overloaded")),
        (ROLLOUT, only("new", "success", 900 * MS)),
        (SPLIT, only("new", "overloaded")),
        (SPLIT, only("new", "success", 900 * MS)),
    ],
)
def test_bad_version_keeps_its_share(
    policy: PolicyName, rule: RoutingRule, behavior: Behavior
) -> None:
    calls = Consumer(fleet(old=4, new=2), rule, policy).call(400, behavior)

    assert calls["new"] == pytest.approx(80, abs=3)


def test_rollout_restores_the_share_of_an_ejected_version() -> None:
    consumer = Consumer(fleet(old=2, new=1), SPLIT, "random")
    consumer.call(100, only("new", "failed_before_sending"))
    consumer.pool.replace(fleet(old=2, new=1), rule=ROLLOUT)

    assert consumer.call(100, only("new", "failed_before_sending"))["new"] >= 18


CANARY_FAULTS = pytest.mark.parametrize("outcome", ["failed_after_sending", "overloaded"])


@CANARY_FAULTS
def test_failing_canary_loses_its_share_if_no_rollback_follows(outcome: Outcome) -> None:
    consumer, failing = Consumer(fleet(old=2, new=2), ROLLOUT, "random"), only("new", outcome)

    def failures_in(seconds: int) -> int:
        failures = 0
        for _ in range(seconds):
            consumer.now_ns += 1_000 * MS
            failures += consumer.call(25, failing)["new"]
        return failures

    assert failures_in(20) == pytest.approx(100, abs=3)
    failures_in(5)
    consumer.pool.replace(fleet(old=2, new=2), rule=ROLLOUT)
    assert failures_in(20) <= 10
    consumer.pool.replace(fleet(old=2, new=2), rule=replace(ROLLOUT, revision=2))
    assert failures_in(10) == pytest.approx(50, abs=3)


def test_rare_errors_of_a_canary_do_not_use_up_its_share() -> None:
    consumer = Consumer(fleet(old=2, new=1), ROLLOUT, "random")
    for _ in range(30):
        consumer.now_ns += 1_000 * MS
        consumer.call(95)
        consumer.call(5, only("new", "failed_after_sending"))

    assert consumer.call(200, only("new", "failed_after_sending"))["new"] >= 38


@CANARY_FAULTS
def test_canary_loses_its_share_without_reports_until_it_recovers(outcome: Outcome) -> None:
    consumer = Consumer([], None, "random")
    consumer.pool.replace(fleet(old=2, new=2), rule=ROLLOUT, can_report=False)

    for _ in range(2):  # Rejections must last for some time.
        consumer.now_ns += 2_000 * MS
        consumer.call(50, only("new", outcome))

    assert consumer.call(400, only("new", outcome))["new"] == 0
    assert "gets 0% (ejected because it" in str(consumer.pool.explain(None))
    consumer.now_ns += 60_000 * MS
    assert consumer.call(200)["new"] == pytest.approx(40, abs=3)


def test_canary_keeps_its_share_if_all_versions_reject_calls() -> None:
    consumer = Consumer([], None, "random")
    consumer.pool.replace(fleet(old=2, new=1), rule=ROLLOUT, can_report=False)

    assert consumer.call(500, only("", "overloaded"))["new"] == pytest.approx(100, abs=3)


def test_one_bad_instance_is_still_ejected_during_a_rollout() -> None:
    consumer = Consumer(fleet(old=3, new=3), ROLLOUT, "round_robin")
    calls = consumer.call(500, only("new-0", "failed_before_sending"))

    assert calls["new-0"] <= 3
    assert calls["new"] == pytest.approx(100, abs=3)


@EVERY_POLICY
def test_retries_follow_shares_until_version_fails_twice(
    policy: PolicyName,
) -> None:
    pool = Consumer(fleet(old=4, new=4, unlisted=4), SPLIT, policy).pool

    def retries(*tried: str) -> Counter[str]:
        return Counter(pool.pick_except(tried).instance.version for _ in range(200))

    assert retries("old-0") == pytest.approx({"old": 160, "new": 40}, abs=20)
    assert retries("old-0", "old-1") == {"new": 200}
    assert retries("new-0", "new-1") == {"old": 200}


def test_pick_is_explained_with_the_split() -> None:
    pool = Consumer(fleet(old=2, new=1), RoutingRule({"old": 100}), "least_response_time").pool
    choice = pool.explain(pool.pick())

    assert {each.id for each in choice.compared} == {"old-0", "old-1"}
    assert "its version gets 100% of the calls" in str(choice)
    assert "new-0 gets 0% (version 'new' has no share)" in str(choice)


def suspects(**counts: int) -> list[Record]:
    return [replace(each, suspect=True) for each in fleet(**counts)]


def attempts(pool: ServicePool, key: str | None = None) -> list[str]:
    """Return the instances of a call whose attempts all fail."""
    tried = [pool.pick(key).id]
    while len(tried) < len(pool.serving):
        tried.append(pool.pick_except(tried, key).id)
    with pytest.raises(NoInstance):
        pool.pick_except(tried, key)
    return tried


@EVERY_POLICY
@pytest.mark.parametrize("rule", [SPLIT, replace(ROLLOUT, rejected=("bad",))])
def test_suspect_version_keeps_its_share(policy: PolicyName, rule: RoutingRule) -> None:
    calls = Consumer([*suspects(old=2), *fleet(new=1, bad=1)], rule, policy).call(200)

    assert (calls["old"], calls["new"]) == pytest.approx((160, 40), abs=2)


@pytest.mark.parametrize(("policy", "key"), [("random", None), ("affinity", "k")])
def test_attempts_follow_the_order_of_preference(policy: PolicyName, key: str | None) -> None:
    records = [*suspects(old=2, unlisted=1), *fleet(bad=1)]
    pool = Consumer(records, RoutingRule({"old": 100, "bad": 0}), policy).pool
    pool.find("old-1").ejection.returns_ns = (
        1 << 60
    )  # An ejected instance precedes the next tier too.

    assert attempts(pool, key)[2:] == ["unlisted-0", "bad-0"]


@pytest.mark.parametrize(
    ("rule", "why"),
    [
        (RoutingRule({"old": 100, "bad": 0}), "has no share"),
        (rejecting_rule("bad"), "was rejected"),
    ],
)
def test_unlisted_version_precedes_an_excluded_one(rule: RoutingRule, why: str) -> None:
    pool = Consumer(fleet(unlisted=1, bad=3), rule, "random").pool

    assert attempts(pool) == ["unlisted-0"]
    assert f"bad-0 gets 0% (version 'bad' {why})" in str(pool.explain(None))


def test_suspect_of_a_healthy_version_receives_only_retries() -> None:
    records = [*fleet(old=1, bad=1), record("lost", version="old", suspect=True)]
    pool = Consumer(records, RoutingRule({"old": 100, "bad": 0}), "round_robin").pool

    assert [attempts(pool) for _ in range(2)] == [["old-0", "lost"]] * 2


@pytest.mark.slow
@EVERY_POLICY
@pytest.mark.parametrize("rule", [rejecting_rule("bad"), RoutingRule()])
def test_accepted_versions_are_balanced_as_without_a_rule(
    policy: PolicyName, rule: RoutingRule
) -> None:
    records = fleet(a=3, b=1, bad=2)
    accepted = [each for each in records if each.instance.version not in rule.rejected]

    without_rule = dict(Consumer(accepted, None, policy).call(3_000))

    assert Consumer(records, rule, policy).call(3_000) == pytest.approx(without_rule, rel=0.2)
    assert Consumer(fleet(bad=2), rule, policy).call(10)["bad"] == 10


@pytest.mark.parametrize(
    ("records", "expected"),
    [
        (fleet(a=3, b=1, new=4, bad=9), {"a": 60, "b": 20, "new": 20, "bad": 0}),
        (fleet(a=9, new=1, bad=9), {"a": 90, "new": 10}),
        (fleet(new=1, bad=9), {"new": 100}),
    ],
    ids=["limit", "share of the instances", "alone"],
)
def test_canary_gets_a_limited_share(records: list[Record], expected: dict[str, int]) -> None:
    calls = Consumer(records, replace(ROLLOUT, rejected=("bad",)), "random").call(100)

    assert {version: calls[version] for version in expected} == pytest.approx(expected, abs=2)


def test_failing_canary_of_another_site_is_ejected() -> None:
    consumer = Consumer(fleet(old=2, new=2), replace(ROLLOUT, is_remote=True), "random")

    assert consumer.call(100)["new"] == pytest.approx(20, abs=2)
    assert consumer.call(500, only("new", "failed_after_sending"))["new"] <= 20
