"""Collects the facts for ``retries.decide``, and finds the instance for a retry.

Only a call whose first attempt has failed, or has found no instance, needs this module.
"""

from time import monotonic
from typing import Final

from waypost._balance.affinity import AffinityKey
from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.retries import (
    NO_OTHER_INSTANCE,
    UNSENT_KINDS,
    CallState,
    Failure,
    Retry,
    Return,
    ServiceState,
    Wait,
    decide,
)
from waypost._balance.shares import NEVER
from waypost._calls.route import Route
from waypost._client.consumer.service import StartedCall
from waypost.errors import NoInstance
from waypost.model import InstanceId

Step = TrackedEndpoint | Wait | Return
"""The instance for the next attempt, or another decision."""
_NONE: Final = frozenset[InstanceId]()


class Failover:
    """The failed attempts and the waits of one call."""

    def __init__(
        self, route: Route, state: CallState, key: AffinityKey | None, *, waits_for_first: bool
    ) -> None:
        """With ``waits_for_first``, the call also waits for a service's first instance."""
        self._waits_for_first = waits_for_first
        self._route = route
        self.state = state
        self._key = key
        self._tried_ports: dict[TrackedEndpoint, int] = {}
        """The attempts since the latest wait. An instance with a new port counts as untried."""
        self._sent: StartedCall | None = None
        """The latest attempt, if it has reached its instance, so that a retry needs the budget."""
        self._has_retried_status = False
        """Whether the budget has allowed a retry after a status. That also covers later errors."""
        self._wait_began_s: float | None = None
        """The time at which this call first waited for an instance."""

    def add(self, started: StartedCall, failure: Failure) -> None:
        """Record a failed attempt."""
        self.state.failures.append(failure)
        self._tried_ports[started.endpoint] = started.instance.port
        self._sent = None if failure.kind in UNSENT_KINDS else started
        if self._sent is not None:
            self._route.budget.note_failure(started.endpoint, failure.kind, monotonic())

    def next_step(self, last_resorts: frozenset[InstanceId]) -> Step:
        """Decide how the call continues. It avoids the instances in ``last_resorts``."""
        route = self._route
        now_s = monotonic()
        serving = route.service.pool.serving
        untried = [endpoint for endpoint in serving if self._is_untried(endpoint)]
        failing = self._to_avoid(untried, now_s)

        # A service that has never lost an instance counts as just emptied, so that the call waits.
        is_starting = self._waits_for_first and route.service.pool.emptied_ns == -NEVER
        service = ServiceState(
            instance_ids=[endpoint.id for endpoint in serving],
            has_untried=bool(untried),
            has_budget=failing is not None,
            emptied_s=now_s if is_starting else route.service.pool.emptied_ns / 1e9,
            first_wait_s=route.first_wait_s,
        )

        decision = decide(self.state, service, now_s)
        if isinstance(decision, Retry):
            tried = {endpoint.id for endpoint in self._tried_ports}
            tried -= {endpoint.id for endpoint in untried}
            avoided = last_resorts | (failing or _NONE)
            return self._retry(decision, tried, avoided, now_s)
        if isinstance(decision, Wait):
            self._note_wait(decision, now_s)
        return decision

    def _is_untried(self, endpoint: TrackedEndpoint) -> bool:
        return self._tried_ports.get(endpoint) != endpoint.instance.port

    def _to_avoid(
        self, untried: list[TrackedEndpoint], now_s: float
    ) -> frozenset[InstanceId] | None:
        """Return the instances that a retry should avoid, or None if the budget forbids it."""
        if self._sent is None or not self.state.is_idempotent:
            return _NONE

        route = self._route
        kind = self.state.failures[-1].kind
        # While a healthy instance is untried, the suspect ones say nothing about the retry.
        suspects = {endpoint.id for endpoint in untried if endpoint.record.suspect}
        reserves = suspects if len(suspects) < len(untried) else _NONE
        endpoints = [
            endpoint for endpoint in route.service.pool.serving if endpoint.id not in reserves
        ]

        failing = route.budget.to_avoid(endpoints, kind, self._sent.began_ns / 1e9, now_s)
        if failing is not None:
            return failing | reserves

        is_covered = self._has_retried_status and kind != "attempt_timeout"
        return _NONE if is_covered else None

    def _retry(
        self, retry: Retry, tried: set[InstanceId], avoided: frozenset[InstanceId], now_s: float
    ) -> Step:
        pool = self._route.service.pool
        failures = self.state.failures
        endpoint = pool.find(failures[-1].instance_id) if retry.is_same_instance else None
        try:
            endpoint = endpoint or pool.pick_except(tried, self._key, avoided=avoided)
        except NoInstance:  # The instance has left since the decision.
            return NO_OTHER_INSTANCE

        if self._sent is not None:
            kind = failures[-1].kind
            if kind == "status":
                self._has_retried_status = True
            self._route.budget.note_retry(endpoint, kind, now_s)
        return endpoint

    def _note_wait(self, wait: Wait, now_s: float) -> None:
        state = self.state
        route = self._route
        if wait.subject == "registry":
            state.is_view_current = True
        elif wait.subject == "instance":
            if not self._wait_began_s:
                self._wait_began_s = now_s
            # Add the planned time, so that the wait ends even if a test has stopped the clock.
            state.waited_s = max(state.waited_s, now_s - self._wait_began_s) + wait.seconds
            route.first_wait_s = min(route.first_wait_s, now_s)
            self._tried_ports.clear()
