"""Tests for the times that a machine's real systemd derives from a schedule."""

import shutil

import pytest

from waypost._apps.deploy.on_machine import timers

pytestmark = pytest.mark.slow
HOUR_S = 3600
DAY_S = 24 * HOUR_S


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="It needs systemd.")
@pytest.mark.parametrize(
    ("schedule", "gap_s"),
    [
        ("minutely", 60),
        ("*:0/5", 300),
        ("03:00", DAY_S),
        ("9..17:*", 16 * HOUR_S),
        ("Mon..Fri *:*", 3 * DAY_S),
        ("yearly", 366 * DAY_S),
        ("2150-01-01,02 03:00", 0),
    ],
)
def test_gap_covers_the_longest_pause(
    monkeypatch: pytest.MonkeyPatch, schedule: str, gap_s: int
) -> None:
    monkeypatch.setenv("TZ", "UTC")

    due = timers.due(schedule)

    assert due.due_in_ms
    assert due.gap_ms == gap_s * 1000


@pytest.mark.parametrize(
    ("schedule", "is_local"),
    [("daily", True), ("Mon 03:00", True), ("daily UTC", False), ("03:00 Asia/Tokyo", False)],
)
def test_schedule_may_name_its_zone(schedule: str, is_local: bool) -> None:
    assert timers.is_in_local_time(schedule) == is_local
