"""Tests for the least-response-time policy."""

from collections import Counter
from itertools import cycle
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.client.balance.records import record
from waypost._client.balance.pool import ServicePool


def every_pair(n: int) -> list[float]:
    """Return random numbers that select each ordered pair of instances once."""
    pairs = n * (n - 1)
    return [(k + 0.5) / pairs for k in range(pairs)]


def pool_of(n: int, draws: list[float]) -> ServicePool:
    pool = ServicePool("least_response_time", random=cycle(draws).__next__, clock=lambda: 0)
    pool.replace([record(f"i{i:02}") for i in range(n)])
    return pool


@pytest.mark.slow
@given(
    states=st.lists(st.tuples(st.integers(0, 30), st.integers(0, 50)), min_size=2, max_size=2),
)
def test_worse_of_two_instances_is_never_picked(states: list[tuple[int, int]]) -> None:
    pool = pool_of(2, every_pair(2))
    for endpoint, (slowness, in_flight) in zip(pool.endpoints, states, strict=True):
        endpoint.cost = 1.5**slowness
        for _ in range(in_flight):
            pool.start(endpoint)
    a, b = pool.endpoints

    picked = {pool.pick().id for _ in range(2)}

    if max(a.cost, b.cost) <= 2 * min(a.cost, b.cost):
        loads = {a.id: float(a.in_flight), b.id: float(b.in_flight)}
    else:
        loads = {one.id: one.cost * (one.in_flight + 1) for one in (a, b)}
    assert picked == {name for name, load in loads.items() if load == min(loads.values())}


@pytest.mark.parametrize("n", [2, 3, 10])
def test_ties_are_spread_evenly(n: int) -> None:
    pool = pool_of(n, every_pair(n))

    picks = Counter(pool.pick().id for _ in range(n * (n - 1)))

    assert picks == {endpoint.id: n - 1 for endpoint in pool.endpoints}


def test_only_instance_is_picked() -> None:
    for draw in (0.0, 0.5, 1 - 2**-53):
        pool = pool_of(1, [draw])

        assert pool.pick().id == "i00"


def test_fastest_instance_gets_at_most_twice_its_fair_share() -> None:
    pool = ServicePool("least_response_time", random=Random(1).random, clock=lambda: 0)
    pool.replace([record(f"i{i:02}") for i in range(20)])
    pool.endpoints[7].cost = 1e-9

    picks = Counter(pool.pick().id for _ in range(10_000))

    assert 900 < picks["i07"] < 1_100


def test_calls_in_flight_multiply_the_cost() -> None:
    pool = pool_of(2, every_pair(2))
    a, b = pool.endpoints
    b.cost = 2.5 * a.cost

    picked: list[str] = []
    for _ in range(4):
        endpoint = pool.pick()
        pool.start(endpoint)
        picked.append(endpoint.id)

    assert picked == ["i00", "i00", "i01", "i00"]


def test_retry_picks_better_of_two_untried_instances() -> None:
    pool = pool_of(3, every_pair(2))
    for endpoint, cost in zip(pool.endpoints, (1, 3, 9), strict=True):
        endpoint.cost = cost

    retried = {pool.pick_except({"i00"}).id for _ in range(10)}

    assert retried == {"i01"}


def test_call_that_never_ends_keeps_later_calls_away() -> None:
    now_ns = 0
    pool = ServicePool("least_response_time", random=Random(1).random, clock=lambda: now_ns)
    pool.replace(map(record, "abc"))
    for _ in range(600):
        pool.start(endpoint := pool.pick())
        now_ns += 10**9
        if endpoint.id != "a":
            pool.finish(endpoint, 10**7, "success")

    assert pool.find("a").in_flight == 1
