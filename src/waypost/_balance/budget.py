"""The retry budget, which limits the retries while most instances of a service fail.

A retry helps if some instances fail, and only adds load if all of them do. An instance is *failing*
if one of its last calls failed or timed out. Failures are *general* if most instances are
failing, unless the consumer knows a better place for the retry: an instance that has just served a
call, or a version or zone without failures.

While failures are general, a retry needs a token, and only responses earn tokens. A process has one
spare token, because it cannot tell one hung instance from a stalled service before it has tried.

Threads use a budget without a lock, because a lost update only makes it slightly less accurate.

Sources: the retry throttling of gRFC A6, and the retry quota of the AWS SDKs.
"""

from collections.abc import Sequence
from math import inf
from operator import attrgetter
from typing import Final
from weakref import WeakKeyDictionary

import msgspec

from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.retries import FailureKind
from waypost.model import InstanceId

_RESPONSES_PER_FAILURE: Final = 10
"""The number of responses that make up for a failure, and that earn a token.

This is the ratio in gRFC A6's example. It limits retries to a tenth of the successful calls.
"""
_RESET_COST: Final = 1 / 16
"""The tokens that a retry after a reset costs.

Servers and gateways close all idle connections at once, and the requests on those add no load.
"""
_MEMORY_S: Final = 60.0
"""How long a failure counts, and how long the spare token takes to return without any response.

The time covers several calls of a quiet process, which would otherwise retry each of them.
"""
_HALF_LIFE_S: Final = 1.0
"""How quickly earned tokens expire, so that a long healthy period does not pay for a storm."""
_CURRENT_S: Final = 1.0
"""How long an observation is current. Errors arrive too quickly to wait for a newer one."""
_SETTLING_S: Final = 6.0
"""How long an instance counts as failing after a timeout, even if it responds in time again.

The first instance to work off its queue would otherwise get the retries for all others, and fall
behind again. At 80% load, the instances can then take turns forever.
"""
_FEW: Final = 3
"""The most failing instances that are not a general failure, however large the service is.

A quiet process would need minutes to see half of a large service fail.
"""
_DOMAINS: Final = (attrgetter("instance.version"), attrgetter("instance.zone"))
"""The properties of instances that often fail together."""


class _History(msgspec.Struct):
    """The times of an instance's latest response, timeout and other failure."""

    served_s: float = -inf
    timeout_s: float = -inf
    error_s: float = -inf
    responses_owed: int = 0
    """The number of responses that the instance needs to make up for its latest error."""

    def is_stalled(self, now_s: float) -> bool:
        """Return True if the latest timeout is very recent, or recent and without a response."""
        has_no_response = self.timeout_s > max(self.served_s, now_s - _MEMORY_S)
        return has_no_response or self.timeout_s > now_s - _SETTLING_S

    def has_errors(self, now_s: float) -> bool:
        return self.responses_owed > 0 and self.error_s > now_s - _MEMORY_S


class RetryBudget:
    """The limit on one process's retries to one service. Times are in seconds."""

    def __init__(self, now_s: float) -> None:
        self._tokens = 1.0
        """The first token is the spare one, which returns with time. Those above it are earned."""
        self._aged_s = now_s
        """The time up to which ``_age`` has been applied."""
        self._histories = WeakKeyDictionary[TrackedEndpoint, _History]()
        self._retried: TrackedEndpoint | None = None
        """The target of the latest retry, whose response returns the spare token."""

    def _ensure_history(self, endpoint: TrackedEndpoint) -> _History:
        history = self._histories.get(endpoint)
        if history is None:
            history = self._histories.setdefault(endpoint, _History())
        return history

    def note_response(self, endpoint: TrackedEndpoint, now_s: float) -> None:
        """Record a success or a client error."""
        if now_s > self._aged_s + _HALF_LIFE_S:
            self._age(now_s)

        history = self._ensure_history(endpoint)
        history.served_s = now_s
        history.responses_owed -= 1

        self._tokens += 1 / _RESPONSES_PER_FAILURE
        if endpoint is self._retried:
            self._tokens = max(self._tokens, 1)
            self._retried = None

    def note_failure(self, endpoint: TrackedEndpoint, kind: FailureKind, now_s: float) -> None:
        """Record the failure of a request that has reached its instance."""
        history = self._ensure_history(endpoint)
        if kind in ("timeout", "attempt_timeout"):
            history.timeout_s = now_s
        else:
            history.responses_owed = _RESPONSES_PER_FAILURE
            history.error_s = now_s

        if endpoint is self._retried:
            self._retried = None

    def to_avoid(
        self, endpoints: Sequence[TrackedEndpoint], kind: FailureKind, began_s: float, now_s: float
    ) -> frozenset[InstanceId] | None:
        """Decide whether a call may be retried. If the retry is sent, call ``note_retry``.

        Args:
            endpoints: The instances that the call can reach.
            kind: The kind of the failure, which ``note_failure`` has recorded.
            began_s: The time at which the failed attempt began.
            now_s: The current time.

        Returns:
            The instances that the retry should avoid, or None if it must not be sent.
        """
        histories = self._known_histories(endpoints)
        failing = {endpoint for endpoint, history in histories if history.is_stalled(now_s)}
        # The errors of one broken path must not prevent the retries after a timeout.
        if kind != "attempt_timeout":
            failing |= {endpoint for endpoint, history in histories if history.has_errors(now_s)}
            # An error is quick, so a response from shortly before the attempt counts too.
            began_s = min(began_s, now_s - _CURRENT_S)

        are_few_failing = len(failing) <= min(len(endpoints) / 2, _FEW)
        if are_few_failing:
            return _ids_of(failing)

        just_served = {endpoint for endpoint, history in histories if history.served_s > began_s}
        working = (just_served - failing) | _in_unaffected_domains(endpoints, failing)
        if working:
            return _ids_of(set(endpoints) - working)

        # The failures are general, so the retry needs a token.
        self._age(now_s)
        if self._tokens >= _cost(kind):
            return _ids_of(failing)
        return None

    def _known_histories(
        self, endpoints: Sequence[TrackedEndpoint]
    ) -> list[tuple[TrackedEndpoint, _History]]:
        histories: list[tuple[TrackedEndpoint, _History]] = []
        for endpoint in endpoints:
            history = self._histories.get(endpoint)
            if history is not None:
                histories.append((endpoint, history))
        return histories

    def note_retry(self, endpoint: TrackedEndpoint, kind: FailureKind, now_s: float) -> None:
        """Record a retry. It uses a token even if it needed none, as it may be the first probe."""
        self._age(now_s)
        self._tokens = max(self._tokens - _cost(kind), 0)
        self._retried = endpoint

    def _age(self, now_s: float) -> None:
        """Let the earned tokens expire, or the spare token return, for the time that has passed."""
        elapsed_s = max(now_s - self._aged_s, 0)
        self._aged_s = now_s

        if self._tokens > 1:
            self._tokens = 1 + (self._tokens - 1) * 0.5 ** (elapsed_s / _HALF_LIFE_S)
        else:
            self._tokens = min(self._tokens + elapsed_s / _MEMORY_S, 1)


def _cost(kind: FailureKind) -> float:
    return _RESET_COST if kind == "reset" else 1


def _in_unaffected_domains(
    endpoints: Sequence[TrackedEndpoint], failing: set[TrackedEndpoint]
) -> set[TrackedEndpoint]:
    """Return the instances whose version or whose zone has no failing instance."""
    unaffected: set[TrackedEndpoint] = set()
    for domain_of in _DOMAINS:
        affected = {domain_of(endpoint) for endpoint in failing}
        unaffected.update(endpoint for endpoint in endpoints if domain_of(endpoint) not in affected)
    return unaffected


def _ids_of(endpoints: set[TrackedEndpoint]) -> frozenset[InstanceId]:
    return frozenset(endpoint.id for endpoint in endpoints)
