"""Tests for the effect of each outcome on the traffic of an instance, under every policy."""

from collections import Counter
from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from random import Random

import pytest

from tests.unit.client.balance.records import record
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.outcome import Outcome
from waypost._client.balance.policy_names import POLICIES
from waypost._client.balance.pool import ServicePool

pytestmark = pytest.mark.parametrize("policy", POLICIES)
Respond = Callable[[str], tuple[Outcome, float]]
"""Returns the outcome and the duration in milliseconds of a call to an instance."""


class Callers:
    """Threads that share a pool and make one call after another, on virtual time."""

    def __init__(
        self, policy: str, names: str = "abc", threads: int = 8, seed: int = 1, zone: str = ""
    ) -> None:
        self.now_ns, self._threads = 0, threads
        self.pool = ServicePool(
            policy, random=Random(seed).random, clock=lambda: self.now_ns, zone=zone
        )
        self.pool.replace(map(record, names))
        self.ejected: list[TrackedEndpoint] = []
        self.pool.on_ejected = self.ejected.append

    def run(self, calls: int, respond: Respond) -> Counter[str]:
        picks, running = Counter[str](), list[tuple[int, int, TrackedEndpoint, int, Outcome]]()
        for number in range(calls):
            self.pool.start(endpoint := self.pool.pick())
            picks[endpoint.id] += 1
            outcome, ms = respond(endpoint.id)
            elapsed_ns = int(ms * 1e6)
            heappush(running, (self.now_ns + elapsed_ns, number, endpoint, elapsed_ns, outcome))
            while len(running) >= (self._threads if number < calls - 1 else 1):
                self.now_ns, _, endpoint, elapsed_ns, outcome = heappop(running)
                self.pool.finish(endpoint, elapsed_ns, outcome)
        return picks


def instant(outcome: Outcome, names: str = "a") -> Respond:
    return lambda name: (outcome, 1) if name in names else ("success", 100)


@pytest.mark.slow
@pytest.mark.parametrize("names", ["ab", "abc"])
def test_instant_client_errors_attract_no_calls(policy: str, names: str) -> None:
    callers = Callers(policy, names)
    callers.run(2_000, instant("client_error"))
    callers.pool.weigh({"b": 0.3, "c": 0.3})

    assert callers.run(1_000, instant("client_error"))["a"] < 1_150 / len(names)
    assert not callers.ejected


@pytest.mark.parametrize("full", ["a", "ab"])
def test_overloaded_instance_gets_few_calls_until_recovery(policy: str, full: str) -> None:
    callers = Callers(policy)
    callers.run(50, instant("overloaded", full))

    assert callers.run(100, instant("overloaded", full))["a"] < 8
    callers.run(400, instant("success", ""))
    assert callers.run(600, instant("success", ""))["a"] > 160
    assert not callers.ejected


def test_instance_that_only_rejects_is_ejected(policy: str) -> None:
    callers = Callers(policy, threads=1)
    callers.run(150, instant("overloaded"))

    assert [each.id for each in callers.ejected] == ["a"]


def test_instance_that_hangs_is_ejected_without_a_timeout(policy: str) -> None:
    callers = Callers(policy)
    callers.run(50, instant("success", ""))
    pool, began_ns = callers.pool, callers.now_ns + 1
    callers.now_ns += 5 * 10**9
    pool.learn(pool.find("b"), 10**8, "success")
    for name in "ab" * 5:  # The calls to b are long polls.
        pool.note_overdue(pool.find(name), began_ns)

    assert [each.id for each in callers.ejected] == ["a"]


def test_unrepeatable_calls_avoid_a_failed_instance_for_a_while(policy: str) -> None:
    pool = Callers(policy).pool
    pool.learn(failed := pool.find("a"), 10**6, "overloaded")
    avoided = [pool.safer_than(failed) for _ in range(failed.calls_left_to_avoid)]

    assert (len(avoided), failed in avoided, failed.calls_left_to_avoid) == (8, False, 0)
    pool.learn(failed, 10**6, "failed_after_sending")
    assert failed.calls_left_to_avoid == 16
    pool.learn(failed, 10**6, "success")
    assert failed.calls_left_to_avoid == 0


def test_infrequent_caller_avoids_rejecting_instance(policy: str) -> None:
    def respond(name: str) -> tuple[Outcome, float]:
        return "overloaded" if name == "a" else "success", 1_000

    assert Callers(policy, threads=1).run(1_000, respond)["a"] < 80


def test_calls_leave_an_overloaded_zone(policy: str) -> None:
    callers = Callers(policy, zone="near")
    callers.pool.replace([record("a", zone="near"), record("x", zone="far")])

    assert callers.run(600, instant("overloaded"))["a"] < 60


@pytest.mark.slow
@pytest.mark.parametrize("rate", [0.2, 0.5, 1])
def test_rate_limit_on_all_instances_penalizes_none(policy: str, rate: float) -> None:
    callers, rng = Callers(policy), Random(1)
    picks = callers.run(
        1_500, lambda _: ("overloaded", 1) if rng.random() < rate else ("success", 20)
    )

    assert min(picks.values()) > 400
    assert not callers.ejected


def bad_path(rate: float, burst: int, seed: int = 1) -> Respond:
    rng = Random(seed)
    is_bad = (bad for _ in count() for bad in [rng.random() < rate] * burst)
    return lambda _: ("failed_after_sending" if next(is_bad) else "success", rng.uniform(2, 6))


@pytest.mark.parametrize("threads", [1, 4])
@pytest.mark.parametrize(("rate", "burst"), [(0.1, 1), (0.3, 1), (0.1, 4), (0.1, 30)])
def test_path_that_always_fails_penalizes_no_instance(
    policy: str, threads: int, rate: float, burst: int
) -> None:
    callers = Callers(policy, "abcd", threads)
    picks = callers.run(2_000, bad_path(rate, burst))

    assert not callers.ejected
    assert min(picks.values()) > 400


def test_broken_instance_is_ejected_despite_failing_path(policy: str) -> None:
    callers, respond = Callers(policy, "abcd", 4), bad_path(0.1, 4)
    callers.run(500, respond)
    picks = callers.run(500, lambda n: ("failed_after_sending", 1) if n == "a" else respond(n))

    assert [each.id for each in callers.ejected] == ["a"]
    assert picks["a"] < 25


def test_two_refused_connections_eject_an_instance(policy: str) -> None:
    assert Callers(policy, threads=1).run(100, instant("failed_before_sending"))["a"] == 2


@pytest.mark.parametrize("slow_rate", [0.1, 0.5])
def test_widely_varying_durations_eject_no_instance(policy: str, slow_rate: float) -> None:
    callers, rng = Callers(policy), Random(1)
    callers.run(
        3_000,
        lambda _: ("success", rng.lognormvariate(9 if rng.random() < slow_rate else 3, 1)),
    )

    assert not callers.ejected
