"""The decision after a failed attempt. ``test_scenarios`` checks it through every adapter."""

from math import inf
from typing import Any

import pytest

from waypost._client.balance.retries import (
    POLL_S,
    CallState,
    Failure,
    Retry,
    Return,
    ServiceState,
    Wait,
    decide,
    exhausted_versions,
)

NOW_S = 100.0
WAIT = Wait(POLL_S, "instance")
ALONE = {"instance_ids": "a", "has_untried": False}
EMPTY = {"instance_ids": "", "has_untried": False, "emptied_at_s": NOW_S - 9}


@pytest.mark.parametrize(
    ("kinds", "facts", "expected"),
    [
        ("unsent", {"is_idempotent": False, "max_attempts": 1, "has_budget": False}, Retry()),
        ("reset", {"is_idempotent": False}, "not idempotent"),
        ("status refused status", {}, Retry()),
        ("status reset status", {}, "max_attempts"),
        ("status", {"has_budget": False}, "most instances"),
        ("status", ALONE, "no other instance"),
        ("reset", ALONE, Retry(is_same_instance=True)),
        ("reset", {"has_key": True}, Retry(is_same_instance=True)),
        ("reset reset", {"has_key": True}, Retry()),
        ("timeout", {}, "timed out"),
        ("attempt_timeout", {}, Retry()),
        ("attempt_timeout", {"ends_at_s": NOW_S}, "timed out"),
        ("", EMPTY | {"has_waited_for_registry": False}, Wait(inf, "registry")),
        ("", EMPTY, WAIT),
        ("reset", EMPTY, WAIT),
        ("", EMPTY | {"emptied_at_s": NOW_S - 11}, "no other instance"),
        ("", EMPTY | {"wait_s": 0}, "no other instance"),
        ("", EMPTY | {"waited_s": 3}, "in time"),
        ("", EMPTY | {"ends_at_s": NOW_S + POLL_S / 2}, "in time"),
        ("", EMPTY | {"first_wait_at_s": NOW_S - 3}, "earlier wait"),
        ("", EMPTY | {"first_wait_at_s": NOW_S - 3, "waited_s": 1}, WAIT),
        ("refused " * 20, ALONE, WAIT),
        ("refused", ALONE | {"first_wait_at_s": NOW_S - 11, "wait_s": 30}, "no other instance"),
        ("unsent", ALONE, "no other instance"),
    ],
)
def test_next_step(kinds: Any, facts: dict[str, Any], expected: object) -> None:
    call = {"is_idempotent": True, "has_key": False, "max_attempts": 3, "wait_s": 3}
    call |= {
        "has_waited_for_registry": True,
        "failures": [Failure(each, "a") for each in kinds.split()],
    }
    service = {"instance_ids": "ab", "has_untried": True, "has_budget": True}
    service |= {"emptied_at_s": -inf, "first_wait_at_s": inf}
    for name, value in facts.items():
        (service if name in service else call)[name] = value

    step = decide(CallState(**call), ServiceState(**service), NOW_S)

    assert expected in step.why if isinstance(step, Return) else step == expected


@pytest.mark.parametrize(
    ("responses", "expected"),
    [
        ("old:500", set[str]()),
        ("old:500 old:500", {"old"}),
        (":500 :500", {""}),
        ("old:INTERNAL old:UNKNOWN", {"old"}),
        ("old:DATA_LOSS old:DATA_LOSS", {"old"}),
        ("old:500 new:500", set[str]()),
        ("old:500 old:503", set[str]()),
        ("old:502 old:502", set[str]()),
        ("old:UNAVAILABLE old:UNAVAILABLE", set[str]()),
    ],
)
def test_two_internal_errors_exhaust_a_version(responses: str, expected: set[str]) -> None:
    call = CallState(is_idempotent=True, has_key=False, max_attempts=3, wait_s=3)
    for response in responses.split():
        version, _, status = response.partition(":")
        call.failures.append(Failure("status", "a", version, status))

    assert exhausted_versions(call) == expected

    call.is_max_attempts_explicit = True
    assert not exhausted_versions(call)


def test_internal_error_that_invites_a_retry_exhausts_no_version() -> None:
    call = CallState(is_idempotent=True, has_key=False, max_attempts=3, wait_s=3)
    call.failures += [Failure("status", "a", status="INTERNAL", retry_at_s=NOW_S)] * 2

    assert not exhausted_versions(call)
