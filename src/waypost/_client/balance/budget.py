"""The retry budget, which limits the retries while many instances of a service fail.

A retry helps if only some instances fail. If all of them do, it just adds load. An instance counts
as failing if a call to it has recently failed or timed out. ``RetryBudget.judge_retry`` decides
about each retry in three steps:

1. If at most three instances are failing, and at most half of them, the retry is allowed.
2. If some instances are likely to work, the retry is allowed, and should go to one of those.
3. Otherwise, the whole service seems to be failing, and the retry needs a token.

Ten responses earn one token. A process also has one spare token, because it cannot tell one hung
instance from a stalled service until it has tried another instance.

Threads use a budget without a lock, because a lost update only makes it slightly less accurate.

Sources: the retry throttling of gRFC A6, and the retry quota of the AWS SDKs.
"""

from collections.abc import Mapping, Sequence
from math import inf
from operator import attrgetter
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

import msgspec

from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.retries import FailureKind
from waypost.model import InstanceId

# This many responses make up for a failure, and earn a token. The ratio is from gRFC A6's example,
# and limits retries to a tenth of the successful calls.
_RESPONSES_PER_FAILURE: Final = 10

# The tokens that a retry after a reset costs. Servers and gateways close all idle connections at
# once, and the requests on those add no load.
_RESET_COST: Final = 1 / 16

# The longest time for which a failure makes its instance count as failing. It spans several calls
# of a process that calls rarely, which would otherwise forget each failure and retry every call.
_FAILURE_MEMORY_S: Final = 60.0

# How long the spare token takes to refill while no response arrives.
_SPARE_REFILL_S: Final = _FAILURE_MEMORY_S

# The half-life of earned tokens. A long healthy period must not pay for a flood of retries.
_HALF_LIFE_S: Final = 1.0

_RECENT_RESPONSE_S: Final = 1.0  # How long a response counts as evidence that its instance works.

# How long an instance counts as failing after a timeout, even if it responds in time again. In an
# overloaded service, the first instance to work off its queue would otherwise get the retries for
# all others, and fall behind again. At 80% load, this can repeat forever.
_SETTLING_S: Final = 6.0

# The number of failing instances up to which retries need no token, even in a large service. The
# limit of half the instances is not enough, because a process that calls rarely would need minutes
# to see half of a large service fail.
_FEW_FAILING_MAX: Final = 3

# Instances that have the same version, or the same zone, often fail together.
_FAILURE_DOMAINS: Final = (attrgetter("instance.version"), attrgetter("instance.zone"))


class RetryVerdict(NamedTuple):
    is_allowed: bool

    # The instances that the retry should use only if no other is left.
    avoided: frozenset[InstanceId] = frozenset()


class _History(msgspec.Struct):
    """The times of an instance's latest response, timeout and error.

    A timeout is the expiry of the time for the whole call (the kind "timeout") or for one attempt
    ("attempt_timeout"). An error is any other failure.
    """

    served_at_s: float = -inf
    timed_out_at_s: float = -inf
    erred_at_s: float = -inf

    # The number of responses that the instance needs to make up for its latest error.
    responses_owed: int = 0

    def is_stalled(self, now_s: float) -> bool:
        """Return True if the instance counts as failing because of a timeout."""
        is_settling = self.timed_out_at_s > now_s - _SETTLING_S
        is_remembered = self.timed_out_at_s > now_s - _FAILURE_MEMORY_S
        has_responded_since = self.served_at_s >= self.timed_out_at_s
        return is_settling or (is_remembered and not has_responded_since)

    def has_errors(self, now_s: float) -> bool:
        """Return True if the instance counts as failing because of an error."""
        return self.responses_owed > 0 and self.erred_at_s > now_s - _FAILURE_MEMORY_S


_Histories = Mapping[TrackedEndpoint, _History]


class RetryBudget:
    """The limit on one process's retries to one service. Times are in seconds."""

    def __init__(self, now_s: float) -> None:
        # The balance. The part up to 1 is the spare token, and the rest has been earned. As time
        # passes, `_age` moves the balance toward 1, from above or from below.
        self._tokens = 1.0

        self._aged_at_s = now_s  # The time up to which `_age` has been applied.
        self._histories = WeakKeyDictionary[TrackedEndpoint, _History]()
        # The target of the latest retry. If it responds, the spare token is refilled at once.
        self._retried: TrackedEndpoint | None = None

    def _ensure_history(self, endpoint: TrackedEndpoint) -> _History:
        history = self._histories.get(endpoint)
        if history is None:
            history = self._histories.setdefault(endpoint, _History())
        return history

    def note_response(self, endpoint: TrackedEndpoint, now_s: float) -> None:
        """Record a success or a client error."""
        if now_s > self._aged_at_s + _HALF_LIFE_S:
            self._age(now_s)

        history = self._ensure_history(endpoint)
        history.served_at_s = now_s
        history.responses_owed -= 1

        self._tokens += 1 / _RESPONSES_PER_FAILURE
        if endpoint is self._retried:
            self._tokens = max(self._tokens, 1)
            self._retried = None

    def note_failure(self, endpoint: TrackedEndpoint, kind: FailureKind, now_s: float) -> None:
        """Record the failure of a request that has reached its instance."""
        history = self._ensure_history(endpoint)
        if kind in ("timeout", "attempt_timeout"):
            history.timed_out_at_s = now_s
        else:
            history.responses_owed = _RESPONSES_PER_FAILURE
            history.erred_at_s = now_s

        if endpoint is self._retried:
            self._retried = None

    def has_just_served(self, endpoint: TrackedEndpoint, now_s: float) -> bool:
        """Return True if a recent response shows that an instance works."""
        return self._ensure_history(endpoint).served_at_s > now_s - _RECENT_RESPONSE_S

    def judge_retry(
        self, endpoints: Sequence[TrackedEndpoint], kind: FailureKind, began_s: float, now_s: float
    ) -> RetryVerdict:
        """Decide whether a call may be retried. If the retry is sent, call ``note_retry``.

        Args:
            endpoints: The instances that the call can reach.
            kind: The kind of the failure, which ``note_failure`` has recorded.
            began_s: The time at which the failed attempt began.
            now_s: The current time.
        """
        histories = self._known_histories(endpoints)
        failing = _failing(histories, kind, now_s)

        are_few_failing = len(failing) <= min(len(endpoints) / 2, _FEW_FAILING_MAX)
        if are_few_failing:
            return RetryVerdict(is_allowed=True, avoided=_ids_of(failing))

        just_served = _just_served(histories, kind, began_s, now_s)
        likely_working = (just_served - failing) | _in_unaffected_domains(endpoints, failing)
        if likely_working:
            return RetryVerdict(is_allowed=True, avoided=_ids_of(set(endpoints) - likely_working))

        # The whole service seems to be failing, so the retry needs a token.
        self._age(now_s)
        if self._tokens >= _cost(kind):
            return RetryVerdict(is_allowed=True, avoided=_ids_of(failing))
        return RetryVerdict(is_allowed=False)

    def _known_histories(self, endpoints: Sequence[TrackedEndpoint]) -> _Histories:
        histories: dict[TrackedEndpoint, _History] = {}
        for endpoint in endpoints:
            history = self._histories.get(endpoint)
            if history is not None:
                histories[endpoint] = history
        return histories

    def note_retry(self, endpoint: TrackedEndpoint, kind: FailureKind, now_s: float) -> None:
        """Record a retry, and take its cost from the tokens.

        A retry that was allowed without a token pays too. It tests whether another instance works,
        which is the purpose of the spare token.
        """
        self._age(now_s)
        self._tokens = max(self._tokens - _cost(kind), 0)
        self._retried = endpoint

    def _age(self, now_s: float) -> None:
        """Let the earned tokens expire, or the spare token refill, for the time that has passed."""
        elapsed_s = max(now_s - self._aged_at_s, 0)
        self._aged_at_s = now_s

        if self._tokens > 1:
            self._tokens = 1 + (self._tokens - 1) * 0.5 ** (elapsed_s / _HALF_LIFE_S)
        else:
            self._tokens = min(self._tokens + elapsed_s / _SPARE_REFILL_S, 1)


def _cost(kind: FailureKind) -> float:
    return _RESET_COST if kind == "reset" else 1


def _failing(histories: _Histories, kind: FailureKind, now_s: float) -> set[TrackedEndpoint]:
    """Return the instances that count as failing, for a retry after this kind of failure."""
    stalled = {endpoint for endpoint, history in histories.items() if history.is_stalled(now_s)}
    if kind == "attempt_timeout":
        # If one URL path always returns an error, every instance has errors. Those errors must not
        # prevent the retry of another request, whose instance hangs.
        return stalled

    erring = {endpoint for endpoint, history in histories.items() if history.has_errors(now_s)}
    return stalled | erring


def _just_served(
    histories: _Histories, kind: FailureKind, began_s: float, now_s: float
) -> set[TrackedEndpoint]:
    """Return the instances that have responded at about the time of the failed attempt."""
    if kind == "attempt_timeout":
        since_s = began_s
    else:
        # An attempt can fail so quickly that no other response arrives while it lasts. A response
        # from shortly before the attempt therefore counts too.
        since_s = min(began_s, now_s - _RECENT_RESPONSE_S)
    return {endpoint for endpoint, history in histories.items() if history.served_at_s > since_s}


def _in_unaffected_domains(
    endpoints: Sequence[TrackedEndpoint], failing: set[TrackedEndpoint]
) -> set[TrackedEndpoint]:
    """Return the instances whose version or whose zone has no failing instance."""
    unaffected: set[TrackedEndpoint] = set()
    for domain_of in _FAILURE_DOMAINS:
        affected = {domain_of(endpoint) for endpoint in failing}
        unaffected.update(endpoint for endpoint in endpoints if domain_of(endpoint) not in affected)
    return unaffected


def _ids_of(endpoints: set[TrackedEndpoint]) -> frozenset[InstanceId]:
    return frozenset(endpoint.id for endpoint in endpoints)
