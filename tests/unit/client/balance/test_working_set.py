"""Tests for the instances that the default policy calls, and for their shares."""

from collections import Counter, deque
from random import Random

import pytest

from tests.unit.client.balance.records import record
from waypost._base.protocol.calls.call_settings import PolicyName
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.pool import ServicePool
from waypost.model import Record


class Consumer:
    """A consumer on virtual time, whose idle connections expire after five seconds."""

    def __init__(
        self, records: list[Record], policy: PolicyName = "least_response_time", seed: int = 1
    ) -> None:
        self.now_s, self.handshakes = 0.0, 0
        self._used_s: dict[str, float] = {}
        self.pool = ServicePool(
            policy, random=Random(seed).random, clock=lambda: int(self.now_s * 1e9), zone="a"
        )
        self.pool.replace(records)

    def call(
        self, count: int, *, rate: float = 5, took_s: float = 0.001, handshake_s: float = 0.002
    ) -> Counter[str]:
        calls = Counter[str]()
        for _ in range(count):
            endpoint = self.begin()
            is_new = self.now_s - self._used_s.get(endpoint.id, -99) > 5
            self.handshakes += is_new
            self._used_s[endpoint.id] = self.now_s = self.now_s + 1 / rate
            self.pool.finish(endpoint, int((took_s + is_new * handshake_s) * 1e9), "success")
            calls[endpoint.id] += 1
        return calls

    def begin(self) -> TrackedEndpoint:
        self.pool.start(endpoint := self.pool.pick())
        return endpoint


def fleet(size: int, zone: str = "", weight: float | None = None) -> list[Record]:
    return [record(f"{zone}{number}", zone=zone, weight=weight) for number in range(size)]


@pytest.mark.parametrize("size", [4, 20, 1_000])
def test_quiet_consumer_reuses_its_connections(size: int) -> None:
    consumer = Consumer(fleet(size))
    consumer.call(1_000)

    assert consumer.handshakes < 25


def test_every_instance_gets_its_turn() -> None:
    assert len(Consumer(fleet(20)).call(2_000)) == 20


@pytest.mark.slow
def test_set_grows_and_shrinks_with_the_load() -> None:
    consumer = Consumer(fleet(1_000))

    assert 30 < len(consumer.call(1_000, rate=1_000, handshake_s=0)) < 40
    assert 100 < len(consumer.call(2_000, rate=1_000, took_s=0.02)) < 150
    consumer.call(300)
    assert len(consumer.call(50)) <= 4


def test_slow_calls_use_all_instances_unless_handshakes_are_slow_too() -> None:
    near, far = Consumer(fleet(100)), Consumer(fleet(100))
    far.call(1_000, took_s=0.15, handshake_s=0.3)

    assert len(near.call(1_000, took_s=0.15)) == 100
    assert far.handshakes < 60


def test_bursts_spread_over_the_same_idle_instances() -> None:
    consumer = Consumer(fleet(1_000))
    consumer.call(20)
    first = {consumer.begin() for _ in range(20)}
    for endpoint in first:
        consumer.pool.finish(endpoint, 1_000_000, "success")

    assert len(first) == 20
    assert len(first & {consumer.begin() for _ in range(20)}) >= 18


def test_overloaded_members_are_replaced() -> None:
    consumer = Consumer(fleet(20))
    members = consumer.call(30)
    consumer.pool.weigh(dict.fromkeys(members, 0.003))

    assert (consumer.call(50) & members).total() <= 1


def test_changes_of_other_instances_open_no_connection() -> None:
    consumer = Consumer(records := fleet(100))
    members = consumer.call(30).keys()
    consumer.pool.replace(e for n, e in enumerate(records) if n % 2 or e.instance.id in members)

    assert consumer.call(30).keys() == members


@pytest.mark.parametrize("seed", range(5))
def test_new_instance_gets_its_share_from_every_consumer(seed: int) -> None:
    consumer = Consumer(fleet(19), seed=seed)
    consumer.call(60)
    consumer.pool.replace(fleet(20))
    consumer.call(50)  # The slow start ends.

    assert 25 < consumer.call(1_000, rate=25, handshake_s=0)["19"] < 75


def test_set_stays_small_for_many_short_calls() -> None:
    # Each thread may have its own connections, and makes only some of the calls.
    assert len(Consumer(fleet(50)).call(90, rate=40)) == 3


def test_zone_keeps_its_share() -> None:
    calls = Consumer(fleet(10, "a") + fleet(30, "b")).call(500)

    assert sum(n for name, n in calls.items() if name[0] == "a") == pytest.approx(250, rel=0.15)


@pytest.mark.parametrize("in_flight", [1, 2, 8, 64])
@pytest.mark.parametrize(("light", "heavy"), [(1, 1), (30, 10)])
def test_calls_follow_the_weights(light: int, heavy: int, in_flight: int) -> None:
    consumer = Consumer(fleet(light, "b") + fleet(heavy, "c", 4))
    running, weights = deque[TrackedEndpoint](), Counter[float]()
    for _ in range(2_000):
        running.append(consumer.begin())
        weights[running[-1].weight] += 1
        consumer.now_s += 0.001
        if len(running) == in_flight:
            consumer.pool.finish(running.popleft(), in_flight * 1_000_000, "success")

    assert weights[1] / 2_000 == pytest.approx(light / (light + 4 * heavy), rel=0.25)


@pytest.mark.parametrize("policy", ["random", "round_robin", "weighted"])
def test_other_policies_use_all_instances(policy: PolicyName) -> None:
    assert len(Consumer(fleet(20), policy).call(200)) == 20


def test_picks_without_outcomes_leave_the_set() -> None:
    consumer = Consumer(fleet(20))
    consumer.call(1)

    assert len({consumer.pool.pick() for _ in range(1_500)}) == 20


def test_retries_follow_the_weights() -> None:
    pool = Consumer(fleet(2, "b") + fleet(1, "c", 9)).pool
    retries = Counter(pool.pick_except(["b0"]).id for _ in range(1_000))

    assert retries["b1"] == pytest.approx(100, rel=0.3)
