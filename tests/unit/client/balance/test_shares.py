"""Tests for ejection, slow start, zones and panic mode under every policy."""

from collections import Counter
from collections.abc import Container
from random import Random

import pytest

from tests.unit.client.balance.records import record
from waypost._client.balance.policy_names import POLICIES
from waypost._client.balance.pool import ServicePool

pytestmark = pytest.mark.parametrize("policy", POLICIES)
MS = 1_000_000


class Consumer:
    def __init__(self, policy: str, names: str, **options: object) -> None:
        self.now_ns = 0
        self.pool = ServicePool(
            policy, random=Random(1).random, clock=lambda: self.now_ns, **options
        )
        self.pool.replace(map(record, names))

    def call(
        self, seconds: float, failing: Container[str] = "", slow: Container[str] = ""
    ) -> Counter[str]:
        """Make 100 calls per second, and count them by instance."""
        calls: Counter[str] = Counter()
        for _ in range(int(seconds * 100)):
            self.pool.start(endpoint := self.pool.pick())
            self.now_ns += 10 * MS
            self.pool.finish(
                endpoint,
                (300 if endpoint.id in slow else 5) * MS,
                "failed_after_sending" if endpoint.id in failing else "success",
            )
            calls[endpoint.id] += 1
        return calls

    def excluded(self) -> dict[str, str]:
        return {each.id: each.why for each in self.pool.explain(None).candidates if not each.share}


@pytest.mark.slow
@pytest.mark.parametrize(("fault", "why"), [("failing", "in a row"), ("slow", "300 ms")])
def test_outlier_is_ejected_and_returns(policy: str, fault: str, why: str) -> None:
    consumer = Consumer(policy, "abc")

    assert consumer.call(10, **{fault: "a"})["a"] <= 24
    assert why in consumer.excluded()["a"]
    consumer.call(30)
    assert consumer.call(10)["a"] > 280


@pytest.mark.slow
def test_broken_instance_is_retried_at_growing_intervals(policy: str) -> None:
    assert Consumer(policy, "abc").call(200, failing="a")["a"] <= 5 + 3


def test_at_most_half_of_the_instances_are_ejected(policy: str) -> None:
    consumer = Consumer(policy, "abcd")
    for failing in ("a", "ab", "abc"):
        consumer.call(3, failing)

    assert set(consumer.excluded()) == {"a", "b"}


def test_critical_instance_does_not_keep_a_hung_one_in_use(policy: str) -> None:
    consumer = Consumer(policy, "")
    pool = consumer.pool
    pool.replace([record("a"), record("b"), record("c", health="critical")])
    hung = pool.endpoints[0]

    for _ in range(3):
        consumer.call(0.1, failing="a")
        pool.start(hung)
        consumer.now_ns += 2_000 * MS
        pool.finish(hung, 2_000 * MS, "failed_after_sending")

    assert consumer.excluded().keys() == {"a", "c"}
    assert consumer.call(1, failing="a") == {"b": 100}


@pytest.mark.parametrize("fault", ["failing", "slow"])
def test_pool_wide_fault_ejects_no_instance(policy: str, fault: str) -> None:
    consumer = Consumer(policy, "abc")
    consumer.call(5)
    consumer.call(5, **{fault: "abc"})

    assert not consumer.excluded()


@pytest.mark.slow
def test_new_instance_starts_slowly(policy: str) -> None:
    consumer = Consumer(policy, "abc")
    consumer.call(20)
    consumer.pool.replace(map(record, "abcd"))

    assert 0 < consumer.call(2)["d"] < 20
    consumer.call(8)
    assert consumer.call(10)["d"] > 200


def test_calls_spill_from_zone_with_few_healthy_instances(policy: str) -> None:
    consumer = Consumer(policy, "", zone="near")
    for critical, spilled in (("", 0), ("a", 0), ("ab", 250), ("abcd", 1_000)):
        local = [
            record(name, zone="near", health="critical" if name in critical else "passing")
            for name in "abcd"
        ]
        consumer.pool.replace([*local, record("x", zone="far"), record("y", zone="far")])
        calls = consumer.call(10)

        assert calls["x"] + calls["y"] == pytest.approx(spilled, rel=0.2)


@pytest.mark.parametrize(
    ("zones", "local"),
    [
        ("ab", 1), ("aaab", 1), ("abcc", 1), ("aabbbccc", 1),
        ("abb", 0.75), ("abbb", 0.5), ("abbbccc", 0.5), ("a" + 10 * "b", 0.15),
    ],
)  # fmt: skip
def test_small_zone_keeps_calls_by_its_size(policy: str, zones: str, local: float) -> None:
    consumer = Consumer(policy, "", zone="a")
    consumer.pool.replace(record(f"{zone}{n}", zone=zone) for n, zone in enumerate(zones))
    spilled = sum(count for name, count in consumer.call(10).items() if name[0] != "a")

    assert spilled == pytest.approx(1_000 * (1 - local), rel=0.2)


@pytest.mark.parametrize(("weight", "share"), [(0.2, 0), (0.05, 0.5)])
def test_zone_capacity_counts_weights_if_the_policy_does(
    policy: str, weight: float, share: float
) -> None:
    pool = Consumer(policy, "", zone="near").pool
    remote = [record(name, zone="far", weight=0.1) for name in "xyz"]
    pool.replace([record("a", zone="near", weight=weight), *remote])
    share = 1 / 3 if policy in ("random", "round_robin") else share

    assert [each.share for each in pool.endpoints] == pytest.approx(
        [1, share, share, share], rel=1e-6, abs=0
    )


def test_calls_leave_a_zone_whose_instances_fail(policy: str) -> None:
    consumer = Consumer(policy, "", zone="near")
    consumer.pool.replace([record("a", zone="near"), record("x", zone="far")])

    # No other instance shows that these requests can succeed, so the failure rate decides.
    assert consumer.call(5, failing="a")["a"] == 8


def test_panic_mode_uses_critical_but_not_drained_instances(policy: str) -> None:
    consumer = Consumer(policy, "", panic=True)
    critical = [record(name, health="critical") for name in "bc"]
    consumer.pool.replace([record("a"), *critical, record("d", health="draining")])

    assert set(consumer.call(1)) == set("abc")
