"""Decides whether a failed or overdue attempt may be repeated on another instance.

A retry helps if some instances fail, and only adds load if all of them do. An instance is *failing*
if one of its last calls failed or was overdue. Failures are *general* if most instances are
failing, unless the consumer knows a better place for the retry: an instance that has just served a
call, or a version or zone without failures.

While failures are general, a retry needs a token, and only responses earn tokens. A process has one
spare token, because it cannot tell one hung instance from a stalled service before it has tried.
Many quiet processes would overload the service with those tokens alone, so they also share their
overdue attempts through the registry.

Threads use a throttle without a lock, because a lost update only makes it slightly less accurate.

Sources: the retry throttling of gRFC A6, and the retry quota of the AWS SDKs.
"""

from collections.abc import Mapping, Sequence
from math import inf
from operator import attrgetter
from typing import Final, Literal

from waypost._balance.endpoint import TrackedEndpoint
from waypost.model import InstanceId

Cause = Literal["overdue", "error", "reset"]
"""The reason for a retry: no response in time, an error response, or a broken connection."""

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
_TIMELY_S: Final = 0.25
"""The response time that is never late, whatever the timeout of some impatient call was."""
_SETTLING_S: Final = 6.0
"""How long an instance counts as overdue even if it responds in time again.

The first instance to work off its queue would otherwise get the hedges for all others, and fall
behind again. At 80% load, the instances can then take turns forever.
"""
_FEW: Final = 3
"""The most failing instances that are not a general failure, however large the service is.

A quiet process would need minutes to see half of a large service fail.
"""
_SHARED_MAJORITY: Final = 2 / 3
"""The share of the instances that other consumers must find overdue, which must be exceeded.

No token overrides their evidence, so it must leave no doubt: with three instances, it takes all.
"""
_COMPARABLE: Final = 1 / 8
"""The share of an overdue instance's reports from which another instance counts as overdue too.

Among many consumers, every instance has some slow calls, but a hung instance has far more. With a
higher share, the first instance to recover in ``benchmarks/overload.py`` is flooded with hedges.
"""
_DOMAINS: Final = (attrgetter("instance.version"), attrgetter("instance.zone"))
"""The properties of instances that often fail together."""


class RetryThrottle:
    """The limit on one process's retries and hedges to one service. Times are in seconds."""

    def __init__(self, now_s: float) -> None:
        self._tokens, self._aged_s = 1.0, now_s
        self._overdue_s, self._overdue_after_s = -inf, inf
        """When the latest slow call was overdue, and after which time it had become overdue."""
        self._retried: TrackedEndpoint | None = None
        """The target of the latest retry, whose response returns the spare token."""

    def note_response(self, endpoint: TrackedEndpoint, elapsed_s: float, now_s: float) -> None:
        """Record a success or a client error. It is no evidence of recovery if it came late."""
        if elapsed_s >= self._overdue_after_s and now_s < self._overdue_s + _MEMORY_S:
            return
        if now_s > self._aged_s + _HALF_LIFE_S:
            self._age(now_s)
        endpoint.served_s = now_s
        if owed := endpoint.responses_owed:  # Two threads must not take it below 0.
            endpoint.responses_owed = owed - 1
        self._tokens += 1 / _RESPONSES_PER_FAILURE
        if endpoint is self._retried:
            self._tokens, self._retried = max(self._tokens, 1), None

    def note_error(self, endpoint: TrackedEndpoint, now_s: float) -> None:
        """Record that an instance failed or rejected a request that it had received."""
        endpoint.responses_owed, endpoint.error_s = _RESPONSES_PER_FAILURE, now_s
        if endpoint is self._retried:
            self._retried = None

    def note_overdue(self, endpoint: TrackedEndpoint, after_s: float, now_s: float) -> None:
        """Record an attempt without a response, whose call became overdue after ``after_s``."""
        endpoint.overdue_s = self._overdue_s = now_s
        self._overdue_after_s = max(after_s, _TIMELY_S)

    def is_slow(self, elapsed_s: float) -> bool:
        """Return True if an interrupted attempt has waited long enough to count as overdue.

        A hedge starts late, so its call often ends before it has waited as long as the original.
        """
        return 2 * elapsed_s >= self._overdue_after_s

    def to_avoid(
        self,
        endpoints: Sequence[TrackedEndpoint],
        failed: TrackedEndpoint,
        cause: Cause,
        began_s: float,
        now_s: float,
        reports: Mapping[InstanceId, float],
    ) -> frozenset[InstanceId] | None:
        """Decide whether a call may be retried. If the retry is sent, call ``note_retry``.

        Args:
            endpoints: The instances that the call can reach.
            failed: The instance of the attempt that failed or is overdue.
            cause: The reason for the retry.
            began_s: The time at which that attempt began.
            now_s: The current time.
            reports: How often other consumers have recently found each instance overdue.

        Returns:
            The instances that the retry should avoid, or None if it must not be sent.
        """
        since_s, settled_s = now_s - _MEMORY_S, now_s - _SETTLING_S
        failing = {each for each in endpoints if each is failed or each.overdue_s > settled_s}
        if not reports:  # Reports are more recent than the memory of a quiet process.
            failing.update(e for e in endpoints if e.overdue_s > max(e.served_s, since_s))
        if cause != "overdue":  # A path that always fails must not disable the hedges of others.
            failing.update(e for e in endpoints if e.responses_owed and e.error_s > since_s)
            began_s = min(began_s, now_s - _CURRENT_S)
        working = {each for each in endpoints if each.served_s > began_s} - failing
        is_general = len(failing) > min(len(endpoints) / 2, _FEW)
        least = _COMPARABLE * reports.get(failed.id, 1)
        reported = {each for each in endpoints if reports.get(each.id, 0) >= least} - working
        is_confirmed = len(reported) > _SHARED_MAJORITY * len(endpoints)
        failing |= reported
        if not (is_general or is_confirmed):
            return frozenset(each.id for each in failing)
        for domain_of in _DOMAINS:
            affected = set(map(domain_of, failing))
            working.update(each for each in endpoints if domain_of(each) not in affected)
        if working:
            return frozenset(each.id for each in endpoints if each not in working)
        self._age(now_s)
        if is_confirmed or self._tokens < _cost(cause):
            return None
        return frozenset(each.id for each in failing)

    def note_retry(self, endpoint: TrackedEndpoint, cause: Cause, now_s: float) -> None:
        """Record a retry. It uses a token even if it needed none, as it may be the first probe."""
        self._age(now_s)
        self._tokens, self._retried = max(self._tokens - _cost(cause), 0), endpoint

    def _age(self, now_s: float) -> None:
        elapsed_s, self._aged_s = max(now_s - self._aged_s, 0), now_s
        if self._tokens > 1:
            self._tokens = 1 + (self._tokens - 1) * 0.5 ** (elapsed_s / _HALF_LIFE_S)
        else:
            self._tokens = min(self._tokens + elapsed_s / _MEMORY_S, 1)


def _cost(cause: Cause) -> float:
    return _RESET_COST if cause == "reset" else 1
