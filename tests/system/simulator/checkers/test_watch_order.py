"""Tests for the checker that compares a watch's events with the log."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from simulator.checkers.watch_order import WatchEvent, WatchHistory, check_watch

LOG = [
    WatchEvent(1, "web", "up a"),
    WatchEvent(2, "db", "up d"),
    WatchEvent(3, "web", "up b"),
    WatchEvent(3, "web", "up c"),
    WatchEvent(5, "web", "down a"),
]


def watched(
    *events: WatchEvent[str], since: int = 0, upto: int = 5, key: str = "web"
) -> WatchHistory[str]:
    return WatchHistory("w", key, since, events, upto)


def test_complete_ordered_watch_passes() -> None:
    assert check_watch(LOG, watched(LOG[0], LOG[2], LOG[3], LOG[4])).is_ok
    assert check_watch(LOG, watched(*LOG, key="")).is_ok
    assert check_watch(LOG, watched(LOG[2], LOG[3], since=1, upto=4)).is_ok
    assert check_watch(LOG, watched(since=5)).is_ok


@pytest.mark.parametrize(
    ("reported", "words"),
    [
        ((LOG[0], LOG[2], LOG[3]), "never"),
        ((LOG[0], LOG[3], LOG[4]), "never"),
        ((LOG[0], LOG[3], LOG[2], LOG[4]), "before"),
        ((LOG[0], LOG[0], LOG[2], LOG[3], LOG[4]), "twice"),
        ((LOG[0], LOG[2], LOG[3], LOG[4], LOG[4]), "twice"),
        ((LOG[0], WatchEvent(2, "web", "up z"), LOG[2], LOG[3], LOG[4]), "not in the log"),
        ((*LOG,), "not in the log"),
    ],
)
def test_wrong_event_sequence_is_a_violation(
    reported: tuple[WatchEvent[str], ...], words: str
) -> None:
    verdict = check_watch(LOG, watched(*reported))

    assert verdict.outcome == "violation"
    assert words in verdict.why


def test_event_before_the_cursor_is_a_violation() -> None:
    verdict = check_watch(LOG, watched(LOG[0], LOG[2], LOG[3], LOG[4], since=1))

    assert "which its snapshot or cursor covers" in verdict.why


def test_catch_up_reports_the_last_change_of_each_instance() -> None:
    a_up, b_up, a_down = log = [
        WatchEvent(1, "web", "up", "a"),
        WatchEvent(2, "web", "up", "b"),
        WatchEvent(3, "web", "down", "a"),
    ]

    def is_ok(*events: WatchEvent[str], is_coalesced: bool = True) -> bool:
        return check_watch(log, WatchHistory("w", "web", 0, events, 3, is_coalesced)).is_ok

    assert is_ok(b_up, a_down)
    assert not is_ok(b_up, a_down, is_coalesced=False)
    assert not is_ok(a_up, b_up)
    assert not is_ok(a_down, b_up)


@given(st.lists(st.integers(0, 3), max_size=20), st.integers(0, 20), st.integers(0, 20), st.data())
def test_omitting_any_event_is_a_violation(
    raw: list[int], since: int, length: int, data: st.DataObject
) -> None:
    log = [WatchEvent(n + 1, f"s{key}", n) for n, key in enumerate(raw)]
    upto = since + length
    due = [event for event in log if since < event.index <= upto and event.key == "s0"]

    assert check_watch(log, WatchHistory("w", "s0", since, tuple(due), upto)).is_ok
    if due:
        del due[data.draw(st.integers(0, len(due) - 1))]
        assert not check_watch(log, WatchHistory("w", "s0", since, tuple(due), upto)).is_ok
