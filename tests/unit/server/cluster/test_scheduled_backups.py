"""Tests for the retention of scheduled backups."""

from datetime import UTC, datetime, timedelta

import pytest

from waypost._server.cluster.scheduled_backups import worth_keeping

pytestmark = pytest.mark.slow


def test_hourly_backups_stay_few_and_reach_back_six_weeks() -> None:
    retained: set[datetime] = set()
    for hour in range(24 * 70):
        now = datetime(2026, 1, 1, tzinfo=UTC) + timedelta(hours=hour)
        retained = worth_keeping([*retained, now], now)

    assert len(retained) <= 12 + 7 + 8
    assert max(retained) - min(retained) > timedelta(weeks=6)


def test_backups_dated_in_the_future_neither_displace_new_ones_nor_are_lost() -> None:
    def save_hourly(retained: set[datetime], year: int) -> set[datetime]:
        for hour in range(50):
            now = datetime(year, 1, 1, tzinfo=UTC) + timedelta(hours=hour)
            retained = worth_keeping([*retained, now], now)
        return retained

    future = save_hourly(set(), 2027)

    assert save_hourly(future, 2026) == future | save_hourly(set(), 2026)
