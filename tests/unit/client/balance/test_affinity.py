"""Tests for the affinity policy. Run the ``prove`` tests with ``-s`` to see their figures."""

import heapq
from collections import Counter, OrderedDict
from collections.abc import Iterable
from itertools import product
from random import Random
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from tests.unit.client.balance.records import record
from waypost._base.protocol.calls.call_settings import PolicyName
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._client.balance import affinity
from waypost._client.balance.affinity import CallerKey
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.outcome import Outcome
from waypost._client.balance.pool import ServicePool
from waypost._client.provider.own_host import random_id
from waypost.balance import Pool
from waypost.errors import Invalid
from waypost.model import Record

pytestmark = pytest.mark.slow

SECOND = 1_000_000_000
KEYS = range(1_000)
CALLER = CallerKey("process")


class Consumer:
    """A consumer with a fake clock, which is mostly idle unless ``gap_ns`` is lowered."""

    def __init__(self, records: list[Record], rule: RoutingRule | None = None, zone: str = ""):
        self.now_ns, self.gap_ns = 0, SECOND
        self.pool = ServicePool(
            "affinity", random=Random(1).random, clock=lambda: self.now_ns, zone=zone
        )
        self.pool.replace(records, rule=rule)

    def call(self, key: object, outcome: Outcome = "success") -> str:
        self.pool.start(endpoint := self.pool.pick(key))
        self.now_ns += self.gap_ns
        self.pool.finish(endpoint, 1_000_000, outcome)
        return endpoint.id

    def homes(self, keys: Iterable[int] = KEYS) -> list[str]:
        """Return the first choice of each key, without making calls."""
        return [self.pool.pick_except((), key).id for key in keys]


def replicas(count: int, version: str = "") -> list[Record]:
    return [record(f"{version}{i}", version=version) for i in range(count)]


def test_key_mapping_is_stable_across_releases() -> None:
    """A change of the hash would move all keys while consumers are being upgraded."""
    keys = ["alice", "bob", "carol", "dave", "érin", b"\xff", 0, 7]
    rule = RoutingRule({"a": 50, "b": 50})
    consumer = Consumer([*replicas(100, "a"), *replicas(5, "b")], rule)

    assert [consumer.call(key) for key in keys] == [
        "a88",
        "a41",
        "b3",
        "a5",
        "b1",
        "b0",
        "a96",
        "a28",
    ]
    assert consumer.call(7) == consumer.call("7") == consumer.call(b"7")


def started_at(port: int, instance_id: str = "", service: str = "orders") -> Record:
    """Return the record of a new process, which has a default id unless an id is passed."""
    new = record("")
    instance = replace(new.instance, service=service, port=port)
    return replace(new, instance=replace(instance, id=instance_id or random_id(instance)))


def ports_of_keys(consumer: Consumer) -> list[int]:
    return [consumer.pool.pick(key).instance.port for key in KEYS]


@pytest.mark.parametrize("service", ["orders", "订单", "a" * 200], ids=["plain", "zh", "long"])
def test_keys_follow_the_address_of_an_instance_with_a_default_id(service: str) -> None:
    old, new = ([started_at(port, service=service) for port in range(1, 5)] for _ in range(2))
    before, overlapping, after = Consumer(old), Consumer([*old, *new[:2]]), Consumer(new)

    assert set(ports := ports_of_keys(before)) == {1, 2, 3, 4}
    assert ports_of_keys(after) == ports
    assert ports_of_keys(overlapping) == ports


def test_keys_follow_a_chosen_id_to_another_address() -> None:
    ids = ["orders-0", "orders-1", "orders-2-20260101"]
    old, new = ([started_at(port + at, id_) for at, id_ in enumerate(ids)] for port in (80, 90))

    assert Consumer(old).homes() == Consumer(new).homes()


def test_consumers_agree_after_an_instance_has_changed_its_host() -> None:
    records = [started_at(port) for port in range(1, 5)]
    consumer = Consumer(records)
    records[0] = replace(records[0], instance=replace(records[0].instance, host="127.0.0.2"))
    consumer.pool.replace(records)

    assert consumer.homes() == Consumer(records).homes()


def test_zones_do_not_move_keys() -> None:
    records = [record(str(i), zone="ab"[i % 2]) for i in range(6)]
    first, second = Consumer(records, zone="a"), Consumer(records, zone="b")

    assert [first.call(key) for key in range(60)] == [second.call(key) for key in range(60)]
    assert {first.call(None) for _ in range(60)} == {"0", "2", "4"}


@pytest.mark.parametrize("count", [16, 100])
def test_new_replica_takes_only_its_own_keys(count: int) -> None:
    before, after = Consumer(replicas(count)).homes(), Consumer(replicas(count + 1)).homes()
    moved = [new for old, new in zip(before, after, strict=True) if old != new]

    assert set(moved) == {str(count)}
    assert len(moved) <= 1.5 * len(KEYS) / count


def test_keys_follow_the_weights() -> None:
    records = [record("a"), record("b", weight=5), record("c", weight=3)]
    homes = Counter(Consumer(records).homes(range(2_700)))

    assert homes == pytest.approx({"a": 300, "b": 1_500, "c": 900}, rel=0.12)


def test_pick_in_large_pool_hashes_few_instances(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    consumer, hashed, fraction_of = Consumer(replicas(1_000)), [], affinity.fraction_of
    monkeypatch.setattr(affinity, "fraction_of", lambda *a: hashed.append(a) or fraction_of(*a))

    assert len({consumer.call(key) for key in range(100)}) > 85
    assert 100 <= len(hashed) < 1_000


def test_key_moves_to_its_retry_instance_during_an_ejection() -> None:
    consumer = Consumer(replicas(8))
    consumer.gap_ns = 1_000_000
    home = consumer.call("alice")
    following = consumer.pool.pick_except([home], "alice").id
    others = [key for key, id_ in enumerate(consumer.homes(range(30))) if id_ != home]
    homes = [consumer.call(key) for key in others]

    for _ in range(20):
        if consumer.pool.pick("alice").id == home:
            consumer.call("alice", "failed_before_sending")

    assert consumer.call("alice") == following != home
    assert [consumer.call(key) for key in others] == homes
    consumer.now_ns += 60 * SECOND
    consumer.call(others[0])
    assert consumer.call("alice") == home


def test_keys_move_only_to_the_version_that_grows() -> None:
    records = [*replicas(3, "a"), *replicas(1, "b"), *replicas(2, "new")]
    before: list[str] = []
    for share in (0, 10, 50):
        rest = 100 - share
        rule = RoutingRule({"a": 0.75 * rest, "b": 0.25 * rest, "new": share})
        homes = Consumer(records, rule).homes()

        assert sum("new" in home for home in homes) == pytest.approx(10 * share, abs=40)
        assert all(old == new or "new" in new for old, new in zip(before, homes, strict=False))
        assert all(old == new for old, new in zip(before, homes, strict=False) if "new" in old)
        before = homes


def test_busy_key_keeps_its_instance_and_its_retry_keeps_the_version() -> None:
    consumer = Consumer([*replicas(3, "a"), *replicas(3, "b")], RoutingRule({"a": 50, "b": 50}))
    pool, calls = consumer.pool, []
    for _ in range(600):
        pool.start(endpoint := pool.pick("hot"))
        calls.append(endpoint)

    assert len(set(calls)) == 1
    calls.append(pool.pick_except([calls[0].id], "hot"))
    assert len({each.instance.version for each in calls}) == 1


def test_overload_and_slowness_move_no_key() -> None:
    consumer = Consumer(replicas(3))
    pool, homes = consumer.pool, consumer.homes(range(30))
    for turn, key in product(range(40), range(30)):
        endpoint = pool.pick(key)
        assert endpoint.id == homes[key]
        consumer.now_ns += SECOND // 100
        outcome = "overloaded" if endpoint.id == "0" and turn % 4 else "success"
        pool.learn(endpoint, SECOND if endpoint.id == "1" else SECOND // 1_000, outcome)


def test_caller_keeps_its_instance_when_others_appear() -> None:
    consumer = Consumer(replicas(2, "a"))
    home = consumer.call(CALLER)
    rule = RoutingRule({"a": 1, "b": 99})
    consumer.pool.replace([*replicas(50, "a"), *replicas(2, "b")], rule=rule)

    assert consumer.call(str(CALLER)) != home
    assert consumer.call(CALLER) == home


@pytest.mark.parametrize("cause", ["rejection", "no share", "drain", "ejection", "503"])
def test_caller_leaves_its_instance_for_good(cause: str) -> None:
    consumer, records = Consumer(replicas(1, "a")), [*replicas(1, "a"), *replicas(1, "b")]
    assert consumer.call(CALLER) == "a0"
    rules = {"rejection": RoutingRule(rejected=("a",)), "no share": RoutingRule({"a": 0, "b": 100})}
    first = replace(records[0], health="draining") if cause == "drain" else records[0]
    consumer.pool.replace([first, records[1]], rule=rules.get(cause))
    for _ in range(2 * (cause == "ejection")):
        consumer.call(CALLER, "failed_before_sending")

    for _ in range(5 * (cause == "503")):
        consumer.call(CALLER, "overloaded")

    assert consumer.call(CALLER) == "b0"
    consumer.now_ns += 60 * SECOND
    consumer.pool.replace(records, rule=RoutingRule({"a": 99, "b": 1}))
    assert consumer.call(CALLER) == "b0"


@pytest.mark.parametrize("is_general", [False, True])
def test_caller_leaves_only_an_instance_that_alone_fails_every_call(is_general: bool) -> None:
    consumer = Consumer(replicas(2))
    home = consumer.call(CALLER)
    other = consumer.pool.pick_except([home])
    for number in range(41):  # One path fails everywhere.
        assert consumer.call(CALLER, "failed_after_sending" if number % 2 else "success") == home
    consumer.pool.learn(other, 1_000, "failed_after_sending")
    for _ in range(5):
        assert consumer.call(CALLER, "failed_after_sending") == home
        if is_general:
            consumer.pool.learn(other, 1_000, "failed_after_sending")

    assert consumer.call(CALLER) == (home if is_general else other.id)


@pytest.mark.parametrize("key", [None, "", b""])
def test_calls_without_a_key_are_balanced_normally(key: object) -> None:
    consumer = Consumer(replicas(3))

    assert len({consumer.call(key) for _ in range(50)}) == 3


def test_pick_by_key_reports_no_comparison() -> None:
    pool = Consumer(replicas(2)).pool

    assert pool.explain(pool.pick()).compared
    assert not pool.explain(pool.pick("alice")).compared


def test_key_requires_the_affinity_policy() -> None:
    with pytest.raises(Invalid, match="policy='affinity'"):
        Pool("random", random=Random(1).random, clock=lambda: 0).pick("alice")


def test_change_hashes_only_the_new_instance(monkeypatch: pytest.MonkeyPatch) -> None:
    records = [record(f"i{number}") for number in range(200)]
    consumer = Consumer(records)
    consumer.homes()
    records = [record("a"), *records[:50], *records[60:]]
    expected = Consumer(records).homes()
    row_of = Mock(wraps=affinity._row_of)
    monkeypatch.setattr(affinity, "_row_of", row_of)

    consumer.pool.replace(records)

    assert consumer.homes() == expected
    row_of.assert_called_once_with("a")


def simulate(
    policy: PolicyName, consumers: int, in_flight: int, calls: int, mean_ns: int
) -> tuple[float, float]:
    """Send Zipf-distributed keys to 16 replicas, each with an LRU cache of 200 keys.

    Return the hit rate, and the busiest replica's calls relative to the mean, after a warm-up.
    """
    rng, now_ns = Random(1), 0
    keys = rng.choices(range(10_000), [(k + 1) ** -0.8 for k in range(10_000)], k=calls)
    pools = [ServicePool(policy, random=rng.random, clock=lambda: now_ns) for _ in range(consumers)]
    for pool in pools:
        pool.replace(replicas(16))
    caches = {each.id: OrderedDict[int, None]() for each in pools[0].endpoints}
    running: list[tuple[int, int, ServicePool, TrackedEndpoint, int]] = []
    served, hits = Counter[str](), 0
    for number, key in enumerate(keys):
        pool = pools[number % consumers]
        if len(running) == consumers * in_flight:
            now_ns, _, pool, endpoint, elapsed_ns = heapq.heappop(running)
            pool.finish(endpoint, elapsed_ns, "success")
        pool.start(endpoint := pool.pick(key if policy == "affinity" else None))
        elapsed_ns = int(rng.expovariate(1 / mean_ns))
        heapq.heappush(running, (now_ns + elapsed_ns, number, pool, endpoint, elapsed_ns))
        cache = caches[endpoint.id]
        if number >= calls // 2:
            served[endpoint.id] += 1
            hits += key in cache
        cache[key] = cache.pop(key, None)
        if len(cache) > 200:
            cache.popitem(last=False)
    return hits / served.total(), max(served.values()) * 16 / served.total()


@pytest.mark.parametrize(
    ("consumers", "in_flight", "calls", "mean_ns"),
    [
        (4, 64, 12_000, SECOND),
        *(
            pytest.param(consumers, in_flight, 200_000, mean_ns, marks=pytest.mark.prove)
            for consumers, in_flight in ((4, 64), (64, 1))
            for mean_ns in (SECOND // 200, SECOND)
        ),
    ],
)
def test_affinity_doubles_the_hit_rate(
    consumers: int, in_flight: int, calls: int, mean_ns: int
) -> None:
    usual, _ = simulate("round_robin", consumers, in_flight, calls, mean_ns)
    hit_rate, load = simulate("affinity", consumers, in_flight, calls, mean_ns)
    print(f"hit rate {hit_rate:.1%}, {hit_rate / usual:.2f} times round robin; load {load:.3f}")

    assert hit_rate >= 2 * usual
