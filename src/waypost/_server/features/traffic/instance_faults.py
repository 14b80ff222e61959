"""Find the instances of a service that fail their attempts, or are much slower than the others.

An *attempt* is one request to one instance. Each instance is first judged by its own
``AttemptHistory``, which sums its attempts in short *periods*, and then compared with the others.
Latencies are histogram *buckets*, in which a higher number is slower. Times are in seconds, on a
clock that never jumps.
"""

from bisect import bisect_left
from collections import Counter
from functools import cached_property
from itertools import accumulate
from math import exp, floor, inf, lgamma
from typing import Final, Literal, NamedTuple

import msgspec

from waypost._protocol.reports.levels import FAILURES_MIN
from waypost._protocol.reports.statuses import CONNECT, TIMEOUT
from waypost._protocol.reports.traffic import BUCKETS, Counts, bucket_of, upper_bound_s
from waypost._server.features.traffic.attempt_history import (
    OTHERS_MIN,
    UNANSWERED_MIN,
    UNANSWERED_STATUSES,
    AttemptHistory,
    FailureCount,
)
from waypost._server.runtime.chunking import Steps
from waypost.model import InstanceId

SLOW_BUCKET: Final = bucket_of(100_000_000)
"""The latency (100 ms) below which no instance is slow, because a busy machine adds that much."""
_SLOWER_BUCKETS: Final = 7
"""How much slower than the others a slow instance is. Seven buckets are a factor of five."""
_UNCONFIRMED_S: Final = 240.0
"""How long the weak faults, "silent" and "flaky", last if an instance gets no further attempts.

The time is so short that a single attempt without a response cannot raise an alert.
"""
_USUAL_FAILURE_SHARE: Final = 0.02
"""The share of failed attempts up to which the other instances are taken to work."""
_CHANCE_IF_DEAD: Final = 0.06
"""How unlikely it must be as a coincidence that an instance only fails while the others work.

Callers eject an instance after two or three failures, so those few must be able to reach it.
Three failures beside three successes of the others have a chance of 0.05.
"""
_CHANCE_IF_OTHERS_WORK: Final = 1e-3
"""The same for an instance that also has successes."""
_CHANCE_IF_OTHERS_FAIL: Final = 1e-5
"""The same if the others fail too. Every report on every instance is a new chance for bad luck."""
_DILUTION_MAX: Final = 5
"""The ratio of two failure rates from which a different mix of calls no longer explains them."""
_TICKS_PER_S: Final = 4
"""The precision with which the times of reports are compared."""


class InstanceFault(NamedTuple):
    """The fault that the attempts on an instance show."""

    kind: Literal["failing", "blocked", "silent", "flaky", "slow"]
    """The pattern of the attempts.

    - ``failing``: a large share of the latest attempts has failed.
    - ``blocked``: the instance serves the callers on some machines, but not on others.
    - ``silent``: the latest attempt had no response, which does not prove a failure yet.
    - ``flaky``: failures keep occurring among successes.
    - ``slow``: even the quickest responses are much slower than those of the other instances.
    """
    detail: str
    """The status of the failures, the machines of the blocked callers, or the latency."""
    stands_out: bool = True
    """False if the other instances are not known to fail less, so the service may be at fault."""


class ServiceAttempts(msgspec.Struct, gc=False):
    """The attempts on a service that either its callers or its providers report."""

    instances: dict[InstanceId, AttemptHistory] = {}
    total: int = 0
    """The number of attempts on all instances so far."""
    reported_s: float = -inf
    """The time of the latest report."""

    def faults(self, now_s: float) -> Steps[dict[InstanceId, InstanceFault]]:
        """Return the fault of each instance that has one."""
        faults = dict[InstanceId, InstanceFault]()
        quickest = dict[InstanceId, int | None]()

        for instance_id, attempts in list(self.instances.items()):
            if (fault := self._fault_of(attempts, now_s)) is not None:
                faults[instance_id] = fault
            else:
                quickest[instance_id] = attempts.quickest()
            yield

        yield from self._compare_failures(faults)

        slow = yield from self._slow_instances(quickest)
        return faults | slow

    def _fault_of(self, attempts: AttemptHistory, now_s: float) -> InstanceFault | None:
        """Return the fault that an instance's failures show, without a comparison."""
        # Callers avoid an instance after a few failures. These few are then the only evidence, and
        # the attempts on the rest of the service show whether the instance is being avoided.
        has_stopped_serving = attempts.has_stopped_serving(self.total, self.reported_s)
        failures = attempts.failures_since_success() if has_stopped_serving else 0
        needed = UNANSWERED_MIN if attempts.status in UNANSWERED_STATUSES else FAILURES_MIN
        if failures >= needed or attempts.is_failing():
            return InstanceFault("failing", attempts.status)
        if machines := attempts.blocked_machines(self.reported_s):
            return InstanceFault("blocked", ", ".join(machines))

        idle_s = now_s - attempts.periods[-1].began_s
        if idle_s >= _UNCONFIRMED_S:
            return None
        if failures and attempts.status in (CONNECT, TIMEOUT):
            # After one timeout, a quiet caller may avoid an instance for minutes.
            return InstanceFault("silent", attempts.status)
        if attempts.is_flaky():
            return InstanceFault("flaky", attempts.status)
        return None

    def _compare_failures(self, faults: dict[InstanceId, InstanceFault]) -> Steps[None]:
        """Set ``stands_out`` of the faults by comparing their failures with the other instances'.

        An instance stands out if it fails much more than either of two groups:

        - All other instances. This finds a dead instance among others that are all flaky.
        - The instances without a fault. This finds several broken instances, whose failures would
          hide each other in the first group.

        Only the reports since the instance began to fail count. Older ones cannot show whether the
        others have begun to fail at the same time.
        """
        if not faults:
            return

        histories = dict(self.instances)
        everyone = _Timeline()
        faultless = _Timeline()
        for instance_id, member in histories.items():
            everyone.add(member)
            if instance_id not in faults:
                faultless.add(member)
            yield

        others = everyone.size - 1
        for instance_id, fault in list(faults.items()):
            yield
            history = histories.get(instance_id)
            # A refused connection concerns one address, whatever the other instances do.
            if history is None or fault.kind == "blocked" or fault.detail == CONNECT:
                continue

            runs = history.since_failures()
            if not runs:
                continue
            since_s, _ = runs[0]
            do_others_work = _works(everyone.since(since_s, without=history))
            if fault.kind == "silent":  # It claims little, but a route may hang on all instances.
                faults[instance_id] = fault._replace(stands_out=do_others_work)
                continue

            # The latest run shows a new fault soonest, and all runs together show a rare one.
            samples = {runs[0], runs[-1]}
            if do_others_work and history.has_stopped_serving(self.total, self.reported_s):
                # The last period of an ejected instance also has successes from before the fault.
                streak = history.failures_since_success()
                samples.add((since_s, FailureCount(streak, streak)))
            stands_out = any(
                _fails_more(own, everyone.since(at_s, history), others, is_selected=False)
                or _fails_more(own, faultless.since(at_s), faultless.size, is_selected=True)
                for at_s, own in samples
            )
            faults[instance_id] = fault._replace(stands_out=stands_out)

    def _slow_instances(
        self, quickest: dict[InstanceId, int | None]
    ) -> Steps[dict[InstanceId, InstanceFault]]:
        """Find the instances whose quickest responses are much slower than is usual for the others.

        ``quickest`` has the lowest latency bucket of each instance, or None if it is unknown.
        """
        # First, find the candidates, which are much slower than the quickest instance.
        buckets = {key: bucket for key, bucket in quickest.items() if bucket is not None}
        lowest_bucket = min(buckets.values(), default=BUCKETS)
        candidate_bucket = max(SLOW_BUCKET, lowest_bucket + _SLOWER_BUCKETS)
        candidates = {key: bucket for key, bucket in buckets.items() if bucket >= candidate_bucket}
        if not candidates:
            return {}

        # Then confirm those that are also much slower than nearly all responses of the others.
        usual_bucket = yield from self._usual_latency(quickest.keys() - candidates.keys())
        if usual_bucket is None:
            return {}

        faults = dict[InstanceId, InstanceFault]()
        for instance_id, bucket in candidates.items():
            if bucket >= usual_bucket + _SLOWER_BUCKETS:
                latency = f"{upper_bound_s(bucket - 1) * 1000:.0f} ms"
                faults[instance_id] = InstanceFault("slow", latency)
        return faults

    def _usual_latency(self, ids: set[InstanceId]) -> Steps[int | None]:
        """Return a bucket that these instances rarely exceed, or None if they have few calls."""
        responses = Counter[int]()
        for instance_id in ids:
            attempts = self.instances.get(instance_id)
            if attempts is None:
                continue
            for period in attempts.periods:
                if period.median is not None:
                    responses[period.median] += period.succeeded
            yield

        if responses.total() < OTHERS_MIN:
            return None
        # With a lower quantile, a few calls to a slow route would make an instance seem slow.
        return Counts(latency=responses).quantile_bucket(0.95)


class _Timeline:
    """The attempts on a group of instances, by the time of their reports.

    All members must be added before the first call of ``since``.
    """

    def __init__(self) -> None:
        self.size = 0
        self._failed = Counter[int]()
        self._attempts = Counter[int]()

    def add(self, history: AttemptHistory) -> None:
        self.size += 1
        for period in history.periods:
            tick = floor(period.ended_s * _TICKS_PER_S)
            self._failed[tick] += period.failed
            self._attempts[tick] += period.failed + period.succeeded

    @cached_property
    def _suffix_sums(self) -> tuple[list[int], list[int], list[int]]:
        """The sorted ticks, and the failures and attempts in the latest 0, 1, 2, ... of them."""
        ticks = sorted(self._attempts)
        failed = accumulate((self._failed[tick] for tick in reversed(ticks)), initial=0)
        attempts = accumulate((self._attempts[tick] for tick in reversed(ticks)), initial=0)
        return ticks, list(failed), list(attempts)

    def since(self, since_s: float, without: AttemptHistory | None = None) -> FailureCount:
        """Return the attempts from a time on, optionally without those of one member."""
        first_tick = floor(since_s * _TICKS_PER_S)
        ticks, failed_sums, attempt_sums = self._suffix_sums
        count = len(ticks) - bisect_left(ticks, first_tick)
        failed = failed_sums[count]
        attempts = attempt_sums[count]
        if without is None:
            return FailureCount(failed, attempts)

        for period in without.periods:
            if period.ended_s * _TICKS_PER_S >= first_tick:
                failed -= period.failed
                attempts -= period.failed + period.succeeded
        # The member may have got another report since it was added.
        failed = max(0, failed)
        return FailureCount(failed, max(failed, attempts))


def _works(group: FailureCount) -> bool:
    return group.failed <= _USUAL_FAILURE_SHARE * group.attempts


def _may_be_diluted(own: FailureCount, others: FailureCount, instances: int) -> bool:
    """Return True if the others may only seem better because they get more of the good calls.

    A gateway may send its calls to one instance, while a route fails on all. Each instance then has
    about the same number of failures.
    """
    has_as_many = own.failed * instances <= 2 * others.failed
    is_near = own.failed * others.attempts < _DILUTION_MAX * others.failed * own.attempts
    return own.failed < own.attempts and has_as_many and is_near


def _fails_more(own: FailureCount, group: FailureCount, size: int, *, is_selected: bool) -> bool:
    """Return True if an instance fails at over twice the rate of a group, and not by chance.

    The group has ``size`` instances. One that ``is_selected`` for its few failures may have been
    lucky, so it proves less.
    """
    if own.failed * group.attempts <= 2 * group.failed * own.attempts:
        return False
    if _may_be_diluted(own, group, size):
        return False

    limit = _CHANCE_IF_OTHERS_FAIL
    if _works(group):
        limit = _CHANCE_IF_DEAD if own.failed == own.attempts else _CHANCE_IF_OTHERS_WORK
    return _chance_of(own, group) <= (limit / 10 if is_selected else limit)


def _chance_of(own: FailureCount, group: FailureCount) -> float:
    """Return how likely the failures are divided like this, if all instances are alike.

    It is the first term of Fisher's exact test. At twice the rate, the others add at most as much.
    """
    return exp(
        _log_choices(own.attempts, own.failed)
        + _log_choices(group.attempts, group.failed)
        - _log_choices(own.attempts + group.attempts, own.failed + group.failed)
    )


def _log_choices(total: int, chosen: int) -> float:
    return lgamma(total + 1) - lgamma(chosen + 1) - lgamma(total - chosen + 1)
