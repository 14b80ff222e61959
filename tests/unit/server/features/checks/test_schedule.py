"""Tests for probe timing under any jitter, and for the thresholds of status changes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from waypost._base.protocol.health_checks import SEVERITIES, Check, CheckState, CheckStatus
from waypost._server.features.checks.schedule import (
    confirmation_delay_s,
    grace_delay_s,
    is_other_failure,
    needs_confirmation,
    next_s,
    update_streak,
)

INTERVALS = st.integers(1_000, 120_000)
FRACTIONS = st.floats(0, 1, exclude_max=True)


def state_of(check: Check, status: str = "passing", output: str = "fine") -> CheckState:
    return CheckState("orders", "o-1", "", check, status, output, 1, 1)  # type: ignore[arg-type]


@pytest.mark.slow
@given(INTERVALS, FRACTIONS, st.floats(0, 1))
def test_hang_is_detected_within_interval_plus_timeout(
    interval_ms: int, fraction: float, share: float
) -> None:
    """A target hangs at the worst moment, just after a probe has passed."""
    check = Check("c", kind="http", interval_ms=interval_ms, timeout_ms=1 + int(share * 30_000))
    interval_s, timeout_s = interval_ms / 1000, check.probe_timeout_ms / 1000
    first_s = next_s(check, fraction)
    second_ends_s = first_s + confirmation_delay_s(check) + timeout_s
    assert first_s + timeout_s < second_ends_s < interval_s + timeout_s
    assert first_s > 0.88 * interval_s, "the probe rate must stay close to the configured rate"


@given(INTERVALS, FRACTIONS)
def test_refused_connection_is_detected_within_the_interval(
    interval_ms: int, fraction: float
) -> None:
    check = Check("c", kind="tcp", interval_ms=interval_ms)
    assert next_s(check, fraction) + confirmation_delay_s(check) < interval_ms / 1000


def test_second_probe_runs_only_if_it_speeds_up_detection() -> None:
    check = Check("c", kind="http")
    assert needs_confirmation(state_of(check), 0)
    assert needs_confirmation(state_of(check, "warning"), 1)
    assert not needs_confirmation(state_of(check), -1), "the next failure already decides"
    assert not needs_confirmation(state_of(Check("c", kind="http", down_after=5)), -1), (
        "only one probe may start early"
    )
    assert not needs_confirmation(state_of(check, "critical"), 0)
    assert not needs_confirmation(state_of(check, output=""), 0), (
        "the first result counts immediately"
    )
    assert not needs_confirmation(state_of(Check("c", kind="http", down_after=1)), 0)


@given(INTERVALS)
def test_new_target_is_probed_with_growing_delays(
    interval_ms: int,
) -> None:
    check = Check("c", kind="http", interval_ms=interval_ms)
    left_s, waits = interval_ms / 1000, list[float]()
    while left_s > 0:
        waits.append(grace_delay_s(check, left_s))
        left_s -= waits[-1]

    assert left_s == 0
    assert waits[0] <= 0.25
    assert waits[:-1] == sorted(waits[:-1])
    assert len(waits) < 12


STATUSES: st.SearchStrategy[CheckStatus] = st.sampled_from(["passing", "warning", "critical"])


def follow(check: Check, known: CheckStatus, results: list[CheckStatus]) -> list[CheckStatus]:
    streak, output = 0, []
    for each in results:
        changes, streak = update_streak(check, known, each, streak)
        if changes:
            known, streak = each, 0
        output.append(known)
    return output


def test_status_change_needs_two_consecutive_results() -> None:
    down = follow(Check("c"), "passing", ["critical", "passing", "critical", "critical"])
    assert down == ["passing", "passing", "passing", "critical"]
    up = follow(Check("c"), "critical", ["passing", "critical", "passing", "passing"])
    assert up == ["critical", "critical", "critical", "passing"]


def test_warning_and_critical_count_toward_one_streak() -> None:
    assert follow(Check("c"), "passing", ["warning", "critical"])[-1] == "critical"
    assert follow(Check("c"), "passing", ["critical", "warning"])[-1] == "warning"


@pytest.mark.slow
@given(st.lists(STATUSES, max_size=40), STATUSES, st.integers(1, 4), st.integers(1, 4))
def test_status_changes_exactly_at_its_threshold(
    results: list[CheckStatus], known: CheckStatus, up: int, down: int
) -> None:
    output = follow(Check("c", up_after=up, down_after=down), known, results)

    before = known
    for at, now in enumerate(output):
        if now != before:
            is_down = SEVERITIES[now] > SEVERITIES[before]
            last = results[max(0, at + 1 - (down if is_down else up)) : at + 1]
            assert len(last) == (down if is_down else up)
            assert all((SEVERITIES[each] > SEVERITIES[before]) is is_down for each in last)
            assert all(each != before for each in last)
        before = now
    longest = max(up, down)
    for at in range(longest - 1, len(output)):  # A long enough streak always changes the status.
        if len(set(results[at + 1 - longest : at + 1])) == 1:
            assert output[at] == results[at]


def test_changing_body_is_the_same_failure() -> None:
    check = Check("c", kind="http")

    assert not is_other_failure(check, "503 Output: at\n1", "503 Output: at\n2")
    assert is_other_failure(check, "503 Output: at", "404 Output: at")
