"""Record the accounts in whose turns the scheduler queues work."""

import pytest

from waypost._server.runtime.scheduler import Callback, Priority, Scheduler


@pytest.fixture
def accounts(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Leave time only for queued work, and return the accounts for which work is queued."""
    queued, defer, iterate = list[str](), Scheduler.defer, Scheduler._iterate
    is_iterating = [False]

    def recording(
        self: Scheduler, callback: Callback, priority: Priority = Priority.BULK, account: str = ""
    ) -> None:
        queued.extend(filter(None, [account]))
        defer(self, callback, priority, account)

    def iterating(self: Scheduler) -> None:
        is_iterating[0] = True
        iterate(self)
        is_iterating[0] = False

    monkeypatch.setattr(Scheduler, "defer", recording)
    monkeypatch.setattr(Scheduler, "_iterate", iterating)
    monkeypatch.setattr(Scheduler, "has_time", lambda _: is_iterating[0])
    return queued
