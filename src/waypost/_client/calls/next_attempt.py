"""Collects the facts for ``retries.decide``, and finds the instance for a retry.

Only a call whose first attempt has failed, or has found no instance, needs this module.
"""

from time import monotonic

from waypost._client.balance.affinity import AffinityKey
from waypost._client.balance.budget import RetryVerdict
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.retries import (
    NO_OTHER_INSTANCE,
    UNSENT_KINDS,
    CallState,
    Failure,
    FailureKind,
    Retry,
    Return,
    ServiceState,
    Wait,
    decide,
    exhausted_versions,
)
from waypost._client.calls.route import Route
from waypost._client.consumer.service import StartedCall
from waypost.errors import NoInstance
from waypost.model import InstanceId

Step = TrackedEndpoint | Wait | Return


class NextAttempt:
    """The failed attempts and the waits of one call."""

    def __init__(
        self,
        route: Route,
        state: CallState,
        key: AffinityKey | None,
        *,
        waits_for_first_instance: bool,
    ) -> None:
        self._waits_for_first_instance = waits_for_first_instance
        self._route = route
        self.state = state
        self._key = key

        # The instances that were tried since the latest wait, and their ports at that time.
        self._tried_ports: dict[TrackedEndpoint, int] = {}
        # The latest attempt, or None if that attempt has not reached its instance.
        self._sent_attempt: StartedCall | None = None

        # Whether the call has already made a retry after a status such as 503.
        self._has_retried_status = False

        self._wait_began_s: float | None = None

    def add(self, started: StartedCall, failure: Failure) -> None:
        self.state.failures.append(failure)
        self._tried_ports[started.endpoint] = started.instance.port
        self._sent_attempt = None if failure.kind in UNSENT_KINDS else started
        if self._sent_attempt is None:
            return

        # If an instance that serves other calls confirms an internal error, the request is at
        # fault. Blaming the instance would use up the budget that hides a broken one.
        budget = self._route.budget
        now_s = monotonic()
        is_confirmed = failure.version in exhausted_versions(self.state)
        if not (is_confirmed and budget.has_just_served(started.endpoint, now_s)):
            budget.note_failure(started.endpoint, failure.kind, now_s)

    def next_step(self, avoided: frozenset[InstanceId]) -> Step:
        """Decide how the call continues.

        An instance in ``avoided`` gets a retry only if the call has tried all others. The retry
        budget may add instances to that set.
        """
        now_s = monotonic()
        serving = self._route.service.pool.serving
        versions = exhausted_versions(self.state)
        excluded = {endpoint.id for endpoint in serving if endpoint.instance.version in versions}
        untried = [each for each in serving if self._is_untried(each) and each.id not in excluded]
        verdict = self._consult_budget(untried, now_s)

        service = ServiceState(
            instance_ids=[endpoint.id for endpoint in serving],
            has_untried=bool(untried),
            has_budget=verdict.is_allowed,
            emptied_at_s=self._emptied_at_s(now_s),
            first_wait_at_s=self._route.first_wait_at_s,
        )
        decision = decide(self.state, service, now_s)

        if isinstance(decision, Retry):
            skipped = self._tried_ids(untried) | excluded
            return self._retry(decision, skipped, avoided | verdict.avoided, now_s)
        if isinstance(decision, Wait):
            self._note_wait(decision, now_s)
        return decision

    def _is_untried(self, endpoint: TrackedEndpoint) -> bool:
        """Return True if the call has not used an instance, or only on an earlier port."""
        return self._tried_ports.get(endpoint) != endpoint.instance.port

    def _tried_ids(self, untried: list[TrackedEndpoint]) -> set[InstanceId]:
        """Return the ids of the instances that the retry must not use.

        An instance that has restarted since its attempt keeps its id, but is in ``untried`` again.
        """
        attempted_ids = {endpoint.id for endpoint in self._tried_ports}
        return attempted_ids - {endpoint.id for endpoint in untried}

    def _emptied_at_s(self, now_s: float) -> float:
        """Return the time at which the service lost its last instance, for ``decide``.

        ``decide`` lets a call wait only if that loss is recent. To make a call wait for the first
        instance of a service, report that the loss has happened just now.
        """
        pool = self._route.service.pool
        if self._waits_for_first_instance and not pool.has_been_emptied:
            return now_s
        return pool.emptied_ns / 1e9

    def _consult_budget(self, untried: list[TrackedEndpoint], now_s: float) -> RetryVerdict:
        """Ask the retry budget whether the call may be retried, and which instances to avoid."""
        if self._sent_attempt is None:  # The attempt has added no load, so its retry is free.
            return RetryVerdict(is_allowed=True)
        if not self.state.is_idempotent:  # ``decide`` ends this call without looking at the budget.
            return RetryVerdict(is_allowed=True)

        # The budget checks whether most of the instances that the retry may use are failing. The
        # suspect instances that the retry will avoid must not count as working alternatives.
        suspects = _suspects_to_avoid(untried)
        serving = self._route.service.pool.serving
        candidates = [endpoint for endpoint in serving if endpoint.id not in suspects]

        kind = self.state.failures[-1].kind
        began_s = self._sent_attempt.began_ns / 1e9
        verdict = self._route.budget.judge_retry(candidates, kind, began_s, now_s)
        if verdict.is_allowed:
            return RetryVerdict(is_allowed=True, avoided=verdict.avoided | suspects)
        return RetryVerdict(is_allowed=self._may_retry_despite_budget(kind))

    def _may_retry_despite_budget(self, kind: FailureKind) -> bool:
        """Return True if an earlier retry of this call covers a retry that the budget refuses.

        Once the budget has let a call retry a status such as 503, the call may use its remaining
        attempts for further errors. Timeouts are not covered, as the budget judges them separately.
        """
        return self._has_retried_status and kind != "attempt_timeout"

    def _retry(
        self, retry: Retry, skipped: set[InstanceId], avoided: frozenset[InstanceId], now_s: float
    ) -> Step:
        """Pick the instance for a retry, and charge the retry to the budget."""
        pool = self._route.service.pool
        failures = self.state.failures
        endpoint = pool.find(failures[-1].instance_id) if retry.is_same_instance else None
        try:
            endpoint = endpoint or pool.pick_except(skipped, self._key, avoided=avoided)
        except NoInstance:  # The instance has left since the decision.
            return NO_OTHER_INSTANCE

        if self._sent_attempt is not None:
            kind = failures[-1].kind
            if kind == "status":
                self._has_retried_status = True
            self._route.budget.note_retry(endpoint, kind, now_s)
        return endpoint

    def _note_wait(self, wait: Wait, now_s: float) -> None:
        if wait.subject == "registry":
            self.state.has_waited_for_registry = True
        elif wait.subject == "instance":
            self._note_wait_for_instance(wait.seconds, now_s)

    def _note_wait_for_instance(self, pause_s: float, now_s: float) -> None:
        # Update how long this call will have waited after the pause. The total never falls below
        # the sum of the pauses, so that the wait ends even if a test has stopped the clock.
        if not self._wait_began_s:
            self._wait_began_s = now_s
        self.state.waited_s = max(self.state.waited_s, now_s - self._wait_began_s) + pause_s

        # All calls to the service share the route. It remembers when the first of them began to
        # wait, so that later calls fail at once if that wait has already expired.
        self._route.first_wait_at_s = min(self._route.first_wait_at_s, now_s)

        self._tried_ports.clear()  # After the wait, every instance deserves another attempt.


def _suspects_to_avoid(untried: list[TrackedEndpoint]) -> frozenset[InstanceId]:
    """Return the untried instances that have lost the registry, unless there are no others."""
    suspects = frozenset(endpoint.id for endpoint in untried if endpoint.record.suspect)
    has_healthy_untried = len(suspects) < len(untried)
    return suspects if has_healthy_untried else frozenset()
