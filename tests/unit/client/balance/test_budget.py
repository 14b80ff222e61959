"""The retry budget allows retries while some instances work, and stops them otherwise."""

from random import Random

import pytest

from tests.unit.client.balance.records import record
from waypost._client.balance.budget import RetryBudget
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.retries import FailureKind


class Consumer:
    def __init__(self, count: int = 3, **last: str) -> None:
        """Create the instances "0", "1" and so on. The last one has the properties in ``last``."""
        self.budget, self.now_s = RetryBudget(0), 0.0
        self.endpoints = [TrackedEndpoint(record(str(n))) for n in range(count - 1)]
        self.endpoints.append(TrackedEndpoint(record(str(count - 1), **last)))

    def respond(self, index: int) -> None:
        self.budget.note_response(self.endpoints[index], self.now_s)

    def fail(self, index: int, kind: FailureKind = "status") -> int | None:
        """Fail an attempt, and return the instance of its retry, if there is one."""
        failed, now_s = self.endpoints[index], self.now_s
        self.budget.note_failure(failed, kind, now_s)
        began_s = now_s - (kind == "attempt_timeout")
        is_allowed, avoided = self.budget.judge_retry(self.endpoints, kind, began_s, now_s)
        if not is_allowed:
            return None
        others = [each for each in self.endpoints if each is not failed] or [failed]
        target = min(others, key=lambda each: each.id in avoided)
        self.budget.note_retry(target, kind, now_s)
        return int(target.id)


kinds = pytest.mark.parametrize("kind", ["status", "attempt_timeout"])


@kinds
@pytest.mark.parametrize("count", [2, 3, 100])
def test_one_failing_instance_is_never_limited(count: int, kind: FailureKind) -> None:
    consumer = Consumer(count)

    assert {consumer.fail(0, kind) for _ in range(500)} == {1}


@pytest.mark.slow
@kinds
@pytest.mark.parametrize(("count", "retries"), [(2, 1), (3, 1), (100, 3)])
def test_general_failure_stops_retries_after_a_healthy_period(
    count: int, retries: int, kind: FailureKind
) -> None:
    consumer = Consumer(count)
    for n in range(1_000):
        consumer.respond(n % count)
    consumer.now_s += 10

    assert sum(consumer.fail(n % count, kind) is not None for n in range(500)) == retries


@kinds
@pytest.mark.parametrize("last", [{"version": "old"}, {"zone": "b"}])
def test_retries_escape_a_failing_version_or_zone(last: dict[str, str], kind: FailureKind) -> None:
    consumer = Consumer(10, **last)

    assert [consumer.fail(n % 9, kind) for n in range(100)][3:] == [9] * 97


@kinds
def test_retries_reach_an_instance_that_has_just_responded(kind: FailureKind) -> None:
    consumer = Consumer(10)
    consumer.respond(9)

    assert [consumer.fail(n % 9, kind) for n in range(100)][3:] == [9] * 97


def test_half_of_all_calls_failing_adds_about_a_tenth_to_the_load() -> None:
    consumer, rng, retries = Consumer(), Random(0), 0
    for n in range(2_000):
        consumer.now_s += 0.01
        if rng.random() < 0.5:
            consumer.respond(n % 3)
        elif (target := consumer.fail(n % 3)) is not None:
            retries += 1
            if rng.random() < 0.5:
                consumer.respond(target)
            else:
                consumer.budget.note_failure(consumer.endpoints[target], "status", consumer.now_s)

    assert 100 < retries < 250


def test_first_instance_to_recover_is_not_flooded() -> None:
    consumer = Consumer()
    for n in range(3):
        consumer.fail(n, "attempt_timeout")
    consumer.respond(2)

    assert sum(consumer.fail(n % 2, "attempt_timeout") is not None for n in range(20)) <= 1


def test_probe_is_repeated_after_a_success_or_a_minute() -> None:
    consumer = Consumer(2)
    consumer.fail(1)
    assert consumer.fail(0) is None
    consumer.now_s += 60
    consumer.budget.note_failure(consumer.endpoints[1], "status", consumer.now_s)

    assert [consumer.fail(0), consumer.fail(0)] == [1, None]
    consumer.respond(1)
    assert [consumer.fail(0), consumer.fail(0)] == [1, None]


def test_errors_do_not_stop_retries_after_a_timeout() -> None:
    consumer = Consumer()
    for n in range(9):
        consumer.fail(n % 3)

    assert consumer.fail(0, "attempt_timeout") == 1


def test_several_closed_idle_connections_are_retried() -> None:
    consumer = Consumer(1)

    assert sum(consumer.fail(0, "reset") is not None for _ in range(100)) == 16
