"""A client that can trigger a bug cannot fill the log of a node or an agent."""

import logging
from types import SimpleNamespace

import pytest

from waypost._base.os import stderr_log


def test_repeated_traceback_is_logged_once_per_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    lines: list[str] = []
    monkeypatch.setattr(stderr_log, "write_now", lambda line: lines.append(line) is None)
    now_s = 0.0
    monkeypatch.setattr(stderr_log, "time", SimpleNamespace(monotonic=lambda: now_s))
    logger = logging.Logger("test")  # noqa: LOG001
    logger.addHandler(stderr_log.Unhindered())

    def fail(error: Exception) -> None:
        try:
            raise error
        except Exception:
            logger.exception("A request failed.")

    for number in range(5):
        fail(KeyError(number))
    fail(ValueError())
    now_s += stderr_log.TRACEBACK_EVERY_S
    fail(KeyError())

    assert ["KeyError" in line for line in lines] == [True, False, True]
    assert "4 repetitions" in lines[2]
