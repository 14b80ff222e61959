"""Observe the outcomes and the counts that an adapter reports."""

from collections import Counter
from typing import Any

import pytest

import waypost
from tests.support.waiting import wait_until
from waypost._base.protocol.reports.attempt_keys import FAILED
from waypost._base.protocol.reports.tally import Tally


class OutcomeRecorder:
    """Records the outcomes that reach the pool of the service "orders"."""

    def __init__(self, balancer: waypost.Balancer, monkeypatch: pytest.MonkeyPatch) -> None:
        self.balancer = balancer
        self.route = self.balancer._router.route_to("orders")
        self._outcomes: list[str] = []
        learn = self.route.service.pool.learn

        def record(endpoint: Any, elapsed_ns: int, outcome: Any) -> None:
            if outcome is not None:
                self._outcomes.append(outcome)
            learn(endpoint, elapsed_ns, outcome)

        monkeypatch.setattr(self.route.service.pool, "learn", record)

    @property
    def in_flight(self) -> int:
        service = self.route.service
        assert service.in_flight == sum(each.in_flight for each in service.pool.endpoints)
        return service.in_flight

    @property
    def outcomes(self) -> list[str]:
        self.route.record_ended()
        return self._outcomes


class AttemptCounter:
    """A replacement for the traffic reporter, which a client without a registry lacks."""

    pause_count = None  # The service starts with this value, so no call is a first call.

    def __init__(self, service: Any) -> None:
        self.tally = Tally()
        self.unanswered: set[Any] = set()
        self.is_scheduled = False
        service.traffic.reporter = self

    @classmethod
    def of(cls, balancer: waypost.Balancer) -> AttemptCounter:
        route = balancer._router.route_to("orders")
        assert route is not None
        return cls(route.service)

    def report_overdue(self, *_: object) -> bool:
        """Send nothing. On a busy machine, an attempt of any test can become overdue."""
        return False

    @property
    def buckets(self) -> list[int]:
        return sorted(key[-1] for key in Counter(self.tally.attempts.copy()).elements())

    @property
    def statuses(self) -> list[str]:
        keys = Counter(self.tally.attempts.copy()).elements()
        return sorted(status for *_, status, _ in keys if status)

    @property
    def answered_and_failed(self) -> tuple[int, int]:
        return self.tally.calls["orders", "answered"], self.tally.calls["orders", "failed"]

    async def expect(self, timed: int, failed: int = 0) -> None:
        await wait_until(lambda: len(self.buckets) >= timed + failed, "all attempts are counted")
        assert [min(bucket, 0) for bucket in self.buckets] == [FAILED] * failed + [0] * timed
        assert not self.unanswered

    def schedule(self) -> None:
        pass
