"""Tests for policy functions and for the public ``Pool``."""

import copy
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from random import Random
from typing import Any

import pytest

import waypost
from tests.unit.client.balance.records import record
from waypost._client.balance.pool import ServicePool
from waypost.balance import Endpoint, Outcome, Pool

MS = 1_000_000


def first(endpoints: Sequence[Endpoint]) -> Endpoint:
    return endpoints[0]


class Consumer:
    def __init__(self, ids: str, policy: Any = first) -> None:
        self.now_ns = 0
        self.pool = Pool(policy, random=Random(1).random, clock=lambda: self.now_ns)
        self.pool.replace(map(record, ids))

    def call(self, count: int, failing: str = "") -> Counter[str]:
        calls = Counter[str]()
        for _ in range(count):
            self.pool.start(endpoint := self.pool.pick())
            self.now_ns += 10 * MS
            outcome: Outcome = "failed_before_sending" if endpoint.id in failing else "success"
            self.pool.finish(endpoint, MS, outcome)
            calls[endpoint.id] += 1
        return calls


def test_function_is_offered_only_usable_instances() -> None:
    pool = Consumer("").pool
    pool.replace([record("a", health="critical"), record("b", weight=0), record("c"), record("d")])

    assert pool.pick().id == "c"
    assert pool.pick_except(["c"]).id == "d"


def test_function_sees_calls_in_flight() -> None:
    pool = Consumer("ab", lambda endpoints: min(endpoints, key=lambda each: each.in_flight)).pool
    pool.start(busy := pool.pick())
    assert pool.pick() is not busy

    pool.abandon(busy)
    assert pool.pick() is busy


def test_ejected_instance_is_not_offered() -> None:
    assert Consumer("abc").call(100, failing="a") == {"a": 2, "b": 98}


@pytest.mark.slow
def test_new_instance_is_offered_gradually() -> None:
    consumer = Consumer("bc")
    consumer.call(2_000)
    consumer.pool.replace(map(record, "abc"))

    assert 0 < consumer.call(200)["a"] < 60
    consumer.call(2_000)
    assert consumer.call(100) == {"a": 100}


def test_returning_another_object_is_rejected() -> None:
    with pytest.raises(waypost.Invalid, match="returned 'a'"):
        Consumer("a", lambda endpoints: endpoints[0].id).pool.pick()


def test_returning_a_copy_is_rejected() -> None:
    def copy_of_first(endpoints: Sequence[Endpoint]) -> Endpoint:
        return copy.copy(endpoints[0])

    with pytest.raises(waypost.Invalid, match="not a copy or an endpoint from an earlier call"):
        Consumer("a", copy_of_first).pool.pick()


def test_exception_of_the_function_reaches_the_caller() -> None:
    def by_price(endpoints: Sequence[Endpoint]) -> Endpoint:
        return min(endpoints, key=lambda each: each.instance.meta["price"])

    with pytest.raises(KeyError, match="price"):
        Consumer("a", by_price).pool.pick()


def test_unhashable_function_is_rejected() -> None:
    @dataclass
    class Unhashable:
        __call__ = staticmethod(first)

    with pytest.raises(waypost.Invalid, match="hashable function"):
        Consumer("a", Unhashable())


def test_key_requires_the_affinity_policy() -> None:
    assert len({Consumer("abc", "affinity").pool.pick("alice").id for _ in range(5)}) == 1
    with pytest.raises(waypost.Invalid, match="The first policy does not use a key"):
        Consumer("a").pool.pick("alice")


def test_explanation_names_the_function() -> None:
    pool = ServicePool(first, random=Random(1).random, clock=lambda: 0)
    pool.replace([record("a")])

    assert str(pool.explain(pool.pick())).startswith("first picked a")


def test_clients_accept_a_function() -> None:
    def highest_port(endpoints: Sequence[Endpoint]) -> Endpoint:
        return max(endpoints, key=lambda each: each.instance.port)

    static = "static:orders=127.0.0.1:1,127.0.0.1:3,127.0.0.1:2"
    with waypost.connect(static) as registry, waypost.ServiceRegistry(static) as simple:
        service = registry.service("orders", highest_port)
        consumer = waypost.ServiceConsumer("orders", simple, policy=highest_port)

        assert service.policy is highest_port
        assert {service.pick().port for _ in range(20)} == {3}
        assert {consumer.get_service_url() for _ in range(20)} == {"http://127.0.0.1:3"}
