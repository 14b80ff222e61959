"""A start by hand is told from that of a timer, although it inherits the timer's variable."""

import os
import shutil
from pathlib import Path

import pytest

from waypost._apps.run.trigger import is_started_by_hand

pytestmark = pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd")


def test_each_elapse_belongs_to_one_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TRIGGER_UNIT", "report.timer")
    monkeypatch.setenv("CACHE_DIRECTORY", str(tmp_path))
    stamp = tmp_path / "stamp-report.timer"

    def two_starts() -> list[bool]:
        return [is_started_by_hand("2199-01-01", tmp_path) for _ in range(2)]

    assert two_starts() == [False, False]

    stamp.touch()
    assert two_starts() == [False, True]

    os.utime(stamp, (1e9, 1e9))
    assert two_starts() == [False, True]
    assert not is_started_by_hand("daily", tmp_path)  # The stamp lacks an elapse.
