"""The retry throttle allows retries while some instances work, and stops them otherwise."""

from random import Random

import pytest

from tests.unit.balance.records import record
from waypost._balance import TrackedEndpoint
from waypost._balance.throttle import Cause, RetryThrottle


class Consumer:
    def __init__(self, count: int = 3, **last: str) -> None:
        """Create the instances "0", "1" and so on. The last one has the properties in ``last``."""
        self.throttle, self.now_s = RetryThrottle(0), 0.0
        self.endpoints = [TrackedEndpoint(record(str(n))) for n in range(count - 1)]
        self.endpoints.append(TrackedEndpoint(record(str(count - 1), **last)))

    def respond(self, index: int, elapsed_s: float = 0.01) -> None:
        self.throttle.note_response(self.endpoints[index], elapsed_s, self.now_s)

    def fail(self, index: int, cause: Cause = "error", reports: tuple[int, ...] = ()) -> int | None:
        """Fail an attempt, and return the instance of its retry, if there is one."""
        failed, now_s = self.endpoints[index], self.now_s
        if cause == "overdue":
            self.throttle.note_overdue(failed, 1, now_s)
        else:
            self.throttle.note_error(failed, now_s)
        counts = {str(n): count for n, count in enumerate(reports)}
        began_s = now_s - (cause == "overdue")
        avoided = self.throttle.to_avoid(self.endpoints, failed, cause, began_s, now_s, counts)
        if avoided is None:
            return None
        others = [each for each in self.endpoints if each is not failed] or [failed]
        target = min(others, key=lambda each: each.id in avoided)
        self.throttle.note_retry(target, cause, now_s)
        return int(target.id)


causes = pytest.mark.parametrize("cause", ["error", "overdue"])


@causes
@pytest.mark.parametrize("count", [2, 3, 100])
def test_one_failing_instance_is_never_throttled(count: int, cause: Cause) -> None:
    consumer = Consumer(count)

    assert {consumer.fail(0, cause) for _ in range(500)} == {1}


@causes
@pytest.mark.parametrize(("count", "retries"), [(2, 1), (3, 1), (100, 3)])
def test_general_failure_stops_retries_after_a_healthy_period(
    count: int, retries: int, cause: Cause
) -> None:
    consumer = Consumer(count)
    for n in range(1_000):
        consumer.respond(n % count)
    consumer.now_s += 10

    assert sum(consumer.fail(n % count, cause) is not None for n in range(500)) == retries


@causes
@pytest.mark.parametrize("last", [{"version": "old"}, {"zone": "b"}])
def test_retries_escape_a_failing_version_or_zone(last: dict[str, str], cause: Cause) -> None:
    consumer = Consumer(10, **last)

    assert [consumer.fail(n % 9, cause) for n in range(100)][3:] == [9] * 97


@causes
def test_retries_reach_an_instance_that_has_just_responded(cause: Cause) -> None:
    consumer = Consumer(10)
    consumer.respond(9)

    assert [consumer.fail(n % 9, cause) for n in range(100)][3:] == [9] * 97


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
                consumer.throttle.note_error(consumer.endpoints[target], consumer.now_s)

    assert 100 < retries < 250


def test_late_responses_do_not_end_a_general_failure() -> None:
    consumer = Consumer()
    for n in range(3):
        consumer.fail(n, "overdue")
    consumer.now_s += 10
    for n in range(100):
        consumer.respond(n % 3, elapsed_s=1.5)

    assert consumer.fail(0, "overdue") is None
    consumer.respond(2)
    assert consumer.fail(0, "overdue") == 2


@pytest.mark.parametrize(("after_s", "pause_s", "elapsed_s"), [(1, 60, 5), (0.001, 0, 0.1)])
def test_old_or_impatient_call_does_not_make_responses_late(
    after_s: float, pause_s: float, elapsed_s: float
) -> None:
    consumer = Consumer()
    consumer.throttle.note_overdue(consumer.endpoints[0], after_s, 0)
    consumer.throttle.note_error(consumer.endpoints[0], pause_s)
    consumer.now_s += pause_s
    consumer.respond(2, elapsed_s)

    assert {consumer.fail(n % 2) for n in range(1, 20)} == {2}


def test_first_instance_to_recover_is_not_flooded() -> None:
    consumer = Consumer()
    for n in range(3):
        consumer.fail(n, "overdue")
    consumer.respond(2)

    assert sum(consumer.fail(n % 2, "overdue") is not None for n in range(20)) <= 1


def test_probe_is_repeated_after_a_success_or_a_minute() -> None:
    consumer = Consumer(2)
    consumer.fail(1)
    assert consumer.fail(0) is None
    consumer.now_s += 60
    consumer.throttle.note_error(consumer.endpoints[1], consumer.now_s)

    assert [consumer.fail(0), consumer.fail(0)] == [1, None]
    consumer.respond(1)
    assert [consumer.fail(0), consumer.fail(0)] == [1, None]


def test_errors_do_not_stop_hedges() -> None:
    consumer = Consumer()
    for n in range(9):
        consumer.fail(n % 3)

    assert consumer.fail(0, "overdue") == 1


def test_several_closed_idle_connections_are_retried() -> None:
    consumer = Consumer(1)

    assert sum(consumer.fail(0, "reset") is not None for _ in range(100)) == 16


@pytest.mark.parametrize(
    ("reports", "target"), [((9, 5, 7), None), ((9, 5, 0), 2), ((90, 5, 7), 1), ((1,), 1)]
)
def test_reports_stop_the_probe_only_if_all_instances_are_alike(
    reports: tuple[int, ...], target: int | None
) -> None:
    assert Consumer().fail(0, "overdue", reports) == target


def test_own_recent_response_outweighs_reports() -> None:
    consumer = Consumer()
    consumer.respond(2)

    assert consumer.fail(0, "overdue", (9, 9, 9)) == 2
