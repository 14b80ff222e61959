"""The times of a schedule, as systemd computes them."""

import shutil

import pytest

from waypost._apps.file.schedules import next_times

pytestmark = pytest.mark.slow

HOUR_S = 1_800_000_000  # 2027-01-15 08:00 UTC


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="systemd is not installed.")
@pytest.mark.parametrize("zone", ["UTC", "Etc/GMT", "Africa/Accra", "Europe/London", "Asia/Dubai"])
def test_only_later_times_are_returned(zone: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TZ", zone)
    monkeypatch.setenv("LC_ALL", "de_DE.UTF-8")
    monkeypatch.setenv("SYSTEMD_COLORS", "1")

    assert next_times("hourly", HOUR_S, 2) == [HOUR_S + 3600, HOUR_S + 7200]
    assert next_times("hourly", HOUR_S - 0.5) == [HOUR_S]
    assert next_times("2020-01-01", HOUR_S) == []
    assert next_times("no schedule", HOUR_S) is None


def test_times_are_unknown_without_systemd(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/nowhere")
    assert next_times("hourly", HOUR_S) is None
