"""Find the instances of a service that fail their attempts, or are much slower than the others.

Each instance is first judged by its own ``AttemptHistory``, and then compared with the others. A
history sums the reports that arrive at about the same time into one period.

The comparison is a statistical test, because no fixed ratio fits all services. Callers eject a dead
instance after three failures, so three must be able to name it. A route that fails on all
instances, however, soon gives one of them three failures in a row by chance.
"""

from bisect import bisect_left
from collections import Counter
from functools import cached_property
from itertools import accumulate
from math import exp, floor, inf, lgamma
from typing import Final, Literal, NamedTuple

import msgspec

from waypost._base.protocol.reports.failures import (
    FAILURES_MIN,
    SAMPLE_MIN,
    FailureCount,
    Period,
    current_period,
    latest,
    total_of,
)
from waypost._base.protocol.reports.statuses import CANCELED, CONNECT, FAILURES, TIMEOUT, UNKNOWN
from waypost._base.protocol.reports.traffic import (
    BUCKETS,
    REPORT_S,
    Counts,
    bucket_of,
    upper_bound_s,
)
from waypost._server.runtime.chunking import Steps
from waypost.model import InstanceId

# How long attempts count. Callers try an ejected instance again within five minutes.
RETAINED_S: Final = 330.0

_NO_RESPONSE_STATUSES: Final = (CONNECT, TIMEOUT, CANCELED)

# The number of attempts without a response that shows a fault, because two cause an ejection.
_NO_RESPONSE_MIN: Final = 2

_OTHERS_MIN: Final = 10  # The number of attempts on other instances that a comparison needs.
_SUCCESSES_MIN: Final = 3  # The number of successes that show a repair, or an instance's latency.
_PATTERN_PERIODS: Final = 3  # The number of periods that show a pattern of failures.
_PERIODS_MAX: Final = 10  # The number of periods that are retained for an instance.
# Every process that still calls an instance reports on it within this time.
_REPORT_GAP_S: Final = 1.5 * REPORT_S

# The number of callers' machines without a response that are retained for an instance.
_MACHINES_MAX: Final = 5

# No instance is slow below this latency (100 ms), because a busy machine adds that much.
SLOW_BUCKET: Final = bucket_of(100_000_000)

# How much slower than the others a slow instance is. Seven buckets are a factor of five.
_SLOWER_BUCKETS: Final = 7

# How long the faults "no response" and "flaky" last if an instance gets no further attempts. The
# time is so short that a single attempt without a response cannot raise an alert.
_UNCONFIRMED_S: Final = 240.0

# The share of failed attempts up to which the other instances are taken to work.
_USUAL_FAILURE_SHARE: Final = 0.02

# An instance that only fails, while the others work, is faulty if the chance of a coincidence is at
# most this. Callers eject an instance after two or three failures, so those few must be able to
# reach the limit. Three failures beside three successes of the others have a chance of 0.05.
_CHANCE_IF_DEAD: Final = 0.06

# The limit on the chance of a coincidence if the instance also has successes, and the others work.
_CHANCE_IF_OTHERS_WORK: Final = 1e-3

# The limit on the chance of a coincidence if the other instances fail too. It is low, because every
# report on every instance is a new chance for bad luck.
_CHANCE_IF_OTHERS_FAIL: Final = 1e-5

# The ratio of two failure rates from which a different mix of calls no longer explains them.
_DILUTION_MAX: Final = 5
_TICKS_PER_S: Final = 4  # The precision with which the times of reports are compared.


class _NoResponse(NamedTuple):
    """The attempts from one machine that have had no response since its last success."""

    attempts: int
    first_s: float
    last_s: float


class _Period(Period):
    """The attempts on one instance in one period."""

    ended_s: float = -inf
    failed_s: float = inf  # The time of the first report with a failure.
    throttled: int = 0  # The number of failures with the status 429, which is not a server error.
    quickest: int = BUCKETS  # The lowest latency bucket. The initial value is above all buckets.
    # The highest median of the reports as a latency bucket, or None if none had latencies.
    median: int | None = None


class AttemptHistory(msgspec.Struct, gc=False):
    """The latest attempts on one instance, as its callers or its provider report them."""

    account: str  # The identity whose share of the memory includes this entry.
    periods: list[_Period] = []
    # The most frequent status of the failures in the latest report that had any.
    status: str = UNKNOWN
    succeeded_s: float = -inf  # The time of the latest report with a success.
    # The service's total of attempts at this instance's latest success. `InstanceCalls` sets it,
    # because a history does not see the attempts on other instances.
    total_at_success: int = 0
    # The attempts without a response by the caller's machine, with the latest machine last.
    no_response: dict[str, _NoResponse] = {}

    def add(self, counts: Counts, failed: int, machine: str, now_s: float) -> None:
        """Add the attempts of one report.

        ``failed`` is the number of errors, or the number of hanging attempts if that is higher.
        ``machine`` is the caller's address, or "" if it is unknown or the provider reports.
        """
        succeeded = counts.requests - counts.errors
        period = current_period(self.periods, _Period, now_s, keep=_PERIODS_MAX)
        period.ended_s = max(period.ended_s, now_s)
        period.succeeded += succeeded
        period.failed += failed
        period.throttled += min(counts.statuses.get("429", 0), failed)
        if counts.latency:
            period.quickest = min(period.quickest, *counts.latency)
            period.median = max(period.median or 0, counts.quantile_bucket(0.5) or 0)

        if succeeded:
            self.succeeded_s = now_s
            self.no_response.pop(machine, None)
        if failed:
            period.failed_s = min(period.failed_s, now_s)
            statuses = sorted(FAILURES.intersection(counts.statuses))
            # Failures that are not errors are hanging attempts, which count as timeouts.
            unlabeled = UNKNOWN if counts.errors else TIMEOUT
            self.status = max(statuses, key=counts.statuses.__getitem__, default=unlabeled)
            if machine and self.status in _NO_RESPONSE_STATUSES:
                # Timeouts among successes are normal. They count as one, too few for a fault.
                is_occasional = succeeded and self.status != CONNECT
                self._add_no_response(machine, 1 if is_occasional else failed, now_s)

    def _add_no_response(self, machine: str, count: int, now_s: float) -> None:
        """Count a machine's attempts without a response, and retain only the latest machines."""
        before = self.no_response.pop(machine, _NoResponse(attempts=0, first_s=now_s, last_s=now_s))
        self.no_response[machine] = _NoResponse(before.attempts + count, before.first_s, now_s)
        if len(self.no_response) > _MACHINES_MAX:
            del self.no_response[next(iter(self.no_response))]

    def is_failing(self) -> bool:
        """Return True if a large share of the latest attempts has failed.

        The sample is built from the newest period backwards. For example, ten failures followed by
        a period with three successes are a repair. If they are followed by only one success, the
        sample includes the ten failures, and the instance is still failing.
        """
        if self._is_repaired():
            return False

        newest_s = self.periods[-1].began_s
        sample = latest(
            reversed(self.periods),
            is_old=lambda period: newest_s - period.began_s > _REPORT_GAP_S,
            calls_min=SAMPLE_MIN,
        )
        return sample.level == "failing"

    def _is_repaired(self) -> bool:
        """Return True if so many attempts have succeeded that earlier failures do not count."""
        succeeded = 0
        for period in reversed(self.periods):
            if period.failed or succeeded >= _SUCCESSES_MIN:
                break
            succeeded += period.succeeded
        return succeeded >= _SUCCESSES_MIN

    def is_flaky(self) -> bool:
        """Return True if failures keep occurring among successes, at an abnormal rate."""
        # An outage that has ended leaves at most two periods with both successes and failures.
        mixed = [bool(period.failed and period.succeeded) for period in self.periods]
        is_ongoing = sum(mixed) >= _PATTERN_PERIODS and any(mixed[-_PATTERN_PERIODS:])
        return is_ongoing and total_of(self.periods).level != "normal"

    def since_failures(self) -> list[tuple[float, FailureCount]]:
        """Return the start of each run of failures, with the attempts since then, newest first.

        A run consists of consecutive periods with failures.
        """
        runs: list[tuple[float, FailureCount]] = []
        failed = 0
        attempts = 0
        is_in_run = False
        for period in reversed(self.periods):
            failed += period.failed
            attempts += period.failed + period.succeeded
            if period.failed:
                if is_in_run:
                    runs.pop()
                runs.append((period.failed_s, FailureCount(failed, attempts)))
            is_in_run = period.failed > 0
        return runs

    def recent(self, now_s: float, seconds: float) -> list[tuple[int, FailureCount]]:
        """Return the age in seconds of each recent period, with its server errors and attempts."""
        return [
            (
                int(now_s - period.began_s),
                FailureCount(period.failed - period.throttled, period.calls),
            )
            for period in self.periods
            if now_s - period.began_s <= seconds
        ]

    def has_stopped_serving(self, service_total: int, reported_s: float) -> bool:
        """Return True if the instance has no recent success, because it fails or is avoided.

        ``service_total`` is the number of attempts on all instances of the service so far, and
        ``reported_s`` is the time of the latest report on any of them.
        """
        has_recent_success = reported_s - self.succeeded_s <= _REPORT_GAP_S
        if has_recent_success:
            return False

        # Callers avoid the instance if the service has had many attempts since its last success.
        is_avoided = service_total - self.total_at_success >= _OTHERS_MIN
        has_only_failed_lately = not self.periods[-1].succeeded
        return is_avoided or has_only_failed_lately

    def failures_since_success(self) -> int:
        """Count the failures since the last success.

        The failures in the period of that success are included, because it may have come first.
        """
        failed = 0
        for period in reversed(self.periods):
            failed += period.failed
            if period.succeeded:
                break
        return failed

    def blocked_machines(self, reported_s: float) -> list[str]:
        """Return the callers' machines that have had no response for longer than one report."""
        machines = list[str]()
        for machine, (count, first_s, last_s) in self.no_response.items():
            has_lasted = reported_s > first_s + _REPORT_GAP_S
            is_retained = reported_s < last_s + RETAINED_S
            if count >= _NO_RESPONSE_MIN and has_lasted and is_retained:
                machines.append(machine)
        return sorted(machines)

    def quickest(self) -> int | None:
        """Return the lowest latency bucket of the latest responses, or None if they are too few."""
        count = 0
        bucket = BUCKETS
        for period in reversed(self.periods):
            if period.median is not None:
                count += period.succeeded
                bucket = min(bucket, period.quickest)
            if count >= _SUCCESSES_MIN:
                return bucket
        return None


class InstanceFault(NamedTuple):
    """The fault that the attempts on an instance show."""

    kind: Literal["failing", "blocked", "no response", "flaky", "slow"]
    """The pattern of the attempts.

    - ``failing``: a large share of the latest attempts has failed.
    - ``blocked``: the instance serves the callers on some machines, but not on others.
    - ``no response``: the latest attempt had none, which does not prove a failure yet.
    - ``flaky``: failures keep occurring among successes.
    - ``slow``: even the quickest responses are much slower than those of the other instances.
    """
    detail: str  # The status of the failures, the machines of the blocked callers, or the latency.
    # False if the other instances are not known to fail less, so the service may be at fault.
    stands_out: bool = True


class ServiceAttempts(msgspec.Struct, gc=False):
    """The attempts on a service that either its callers or its providers report."""

    instances: dict[InstanceId, AttemptHistory] = {}
    total: int = 0  # The number of attempts on all instances so far.
    reported_s: float = -inf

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
        needed = _NO_RESPONSE_MIN if attempts.status in _NO_RESPONSE_STATUSES else FAILURES_MIN
        if failures >= needed or attempts.is_failing():
            return InstanceFault("failing", attempts.status)
        if machines := attempts.blocked_machines(self.reported_s):
            return InstanceFault("blocked", ", ".join(machines))

        idle_s = now_s - attempts.periods[-1].began_s
        if idle_s >= _UNCONFIRMED_S:
            return None
        if failures and attempts.status in (CONNECT, TIMEOUT):
            # After one timeout, a quiet caller may avoid an instance for minutes.
            return InstanceFault("no response", attempts.status)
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
            if fault.kind == "no response":
                # This fault claims little, but a route may hang on all instances.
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

        if responses.total() < _OTHERS_MIN:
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
    return group.failed <= _USUAL_FAILURE_SHARE * group.calls


def _may_be_diluted(own: FailureCount, others: FailureCount, instances: int) -> bool:
    """Return True if the others may only seem better because they get more of the good calls.

    A gateway may send its calls to one instance, while a route fails on all. Each instance then has
    about the same number of failures.
    """
    has_as_many = own.failed * instances <= 2 * others.failed
    is_near = own.failed * others.calls < _DILUTION_MAX * others.failed * own.calls
    return own.failed < own.calls and has_as_many and is_near


def _fails_more(own: FailureCount, group: FailureCount, size: int, *, is_selected: bool) -> bool:
    """Return True if an instance fails at over twice the rate of a group, and not by chance.

    The group has ``size`` instances. One that ``is_selected`` for its few failures may have been
    lucky, so it proves less.
    """
    if not own.is_much_worse_than(group) or _may_be_diluted(own, group, size):
        return False

    limit = _CHANCE_IF_OTHERS_FAIL
    if _works(group):
        limit = _CHANCE_IF_DEAD if own.failed == own.calls else _CHANCE_IF_OTHERS_WORK
    return _chance_of(own, group) <= (limit / 10 if is_selected else limit)


def _chance_of(own: FailureCount, group: FailureCount) -> float:
    """Return how likely the failures are divided like this, if all instances are alike.

    It is the first term of Fisher's exact test. At twice the rate, the others add at most as much.
    """
    return exp(
        _log_choices(own.calls, own.failed)
        + _log_choices(group.calls, group.failed)
        - _log_choices(own.calls + group.calls, own.failed + group.failed)
    )


def _log_choices(total: int, chosen: int) -> float:
    return lgamma(total + 1) - lgamma(chosen + 1) - lgamma(total - chosen + 1)
