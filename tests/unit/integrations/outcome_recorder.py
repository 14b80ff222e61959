"""Observe the outcomes that an adapter reports."""

from typing import Any

import pytest

import waypost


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
