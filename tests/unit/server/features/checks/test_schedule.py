"""Tests for probe timing under any jitter, and for the thresholds of status changes."""

from hypothesis import given
from hypothesis import strategies as st

from waypost._protocol.health_checks import SEVERITIES, Check, CheckState, CheckStatus
from waypost._server.features.checks.schedule import (
    appears_in_s,
    judge,
    needs_second,
    next_s,
    second_s,
)

INTERVALS = st.integers(1_000, 120_000)
FRACTIONS = st.floats(0, 1, exclude_max=True)


def state_of(check: Check, status: str = "passing", output: str = "fine") -> CheckState:
    return CheckState("orders", "o-1", "", check, status, output, 1, 1)  # type: ignore[arg-type]


@given(INTERVALS, FRACTIONS, st.floats(0, 1))
def test_two_probes_with_their_whole_timeouts_end_within_the_interval_and_one_timeout(
    interval_ms: int, fraction: float, share: float
) -> None:
    """A target hangs at the worst moment, just after a probe has passed."""
    check = Check("c", kind="http", interval_ms=interval_ms, timeout_ms=1 + int(share * 30_000))
    interval_s, timeout_s = interval_ms / 1000, check.probe_timeout_ms / 1000
    first_s = next_s(check, fraction)
    second_ends_s = first_s + second_s(check) + timeout_s
    assert first_s + timeout_s < second_ends_s < interval_s + timeout_s
    assert first_s > 0.88 * interval_s, "probes cost little more than one an interval"


@given(INTERVALS, FRACTIONS)
def test_a_refusal_is_known_within_the_interval(interval_ms: int, fraction: float) -> None:
    check = Check("c", kind="tcp", interval_ms=interval_ms)
    assert next_s(check, fraction) + second_s(check) < interval_ms / 1000


def test_a_second_probe_is_for_what_was_well_and_needs_two_to_be_otherwise() -> None:
    check = Check("c", kind="http")
    assert needs_second(state_of(check), 0)
    assert needs_second(state_of(check, "warning"), 1)
    assert not needs_second(state_of(check), -1), "one more is enough"
    assert not needs_second(state_of(Check("c", kind="http", down_after=5)), -1), "one is early"
    assert not needs_second(state_of(check, "critical"), 0)
    assert not needs_second(state_of(check, output=""), 0), "the first finding counts at once"
    assert not needs_second(state_of(Check("c", kind="http", down_after=1)), 0)


@given(INTERVALS)
def test_a_new_target_is_asked_soon_then_ever_more_rarely_and_last_when_its_interval_is_over(
    interval_ms: int,
) -> None:
    check = Check("c", kind="http", interval_ms=interval_ms)
    left_s, waits = interval_ms / 1000, list[float]()
    while left_s > 0:
        waits.append(appears_in_s(check, left_s))
        left_s -= waits[-1]

    assert left_s == 0
    assert waits[0] <= 0.25
    assert waits[:-1] == sorted(waits[:-1])
    assert len(waits) < 12


STATUSES: st.SearchStrategy[CheckStatus] = st.sampled_from(["passing", "warning", "critical"])


def follow(check: Check, known: CheckStatus, found: list[CheckStatus]) -> list[CheckStatus]:
    streak, output = 0, []
    for each in found:
        changes, streak = judge(check, known, each, streak)
        if changes:
            known, streak = each, 0
        output.append(known)
    return output


def test_two_bad_probes_in_a_row_are_needed_and_two_good_ones() -> None:
    down = follow(Check("c"), "passing", ["critical", "passing", "critical", "critical"])
    assert down == ["passing", "passing", "passing", "critical"]
    up = follow(Check("c"), "critical", ["passing", "critical", "passing", "passing"])
    assert up == ["critical", "critical", "critical", "passing"]


def test_bad_probes_of_different_kinds_count_together_and_the_last_one_decides() -> None:
    assert follow(Check("c"), "passing", ["warning", "critical"])[-1] == "critical"
    assert follow(Check("c"), "passing", ["critical", "warning"])[-1] == "warning"


@given(st.lists(STATUSES, max_size=40), STATUSES, st.integers(1, 4), st.integers(1, 4))
def test_a_status_changes_only_after_so_many_in_one_direction(
    found: list[CheckStatus], known: CheckStatus, up: int, down: int
) -> None:
    output = follow(Check("c", up_after=up, down_after=down), known, found)

    before = known
    for at, now in enumerate(output):
        if now != before:
            is_down = SEVERITIES[now] > SEVERITIES[before]
            last = found[max(0, at + 1 - (down if is_down else up)) : at + 1]
            assert len(last) == (down if is_down else up)
            assert all((SEVERITIES[each] > SEVERITIES[before]) is is_down for each in last)
            assert all(each != before for each in last)
        before = now
    longest = max(up, down)
    for at in range(longest - 1, len(output)):  # and it does change then
        if len(set(found[at + 1 - longest : at + 1])) == 1:
            assert output[at] == found[at]
