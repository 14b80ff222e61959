"""Find the instances that fail their attempts, or are much slower than the others.

Callers eject such an instance after a few attempts, and their retries hide the failures. An
instance is therefore judged by its latest attempts, and not by a window of time. The fault ends
when attempts succeed again, when the instance restarts, or after ``RETAINED_S`` without attempts.

The callers and the provider are judged separately, because both may report the same attempt.
Times are in seconds, on a clock that never jumps.

Latencies are histogram *buckets*, in which a higher number is slower. An attempt is *answered* if
it has ended without an error.
"""

from collections import Counter
from collections.abc import Mapping
from math import inf
from typing import Final, Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from waypost._protocol.reports.levels import FAILURES_MIN, SAMPLE_MIN, level_of
from waypost._protocol.reports.statuses import CANCELED, CONNECT, FAILURES, RESET, TIMEOUT, UNKNOWN
from waypost._protocol.reports.traffic import (
    BUCKETS,
    OVERDUE_S,
    REPORT_S,
    Counts,
    InstanceCounts,
    bucket_of,
    upper_bound_s,
)
from waypost._server.features.traffic.store import ROWS_MAX, Reporter
from waypost._server.runtime.chunking import Steps
from waypost._server.tenants import SharedLimit
from waypost.model import InstanceId, ServiceName

RETAINED_S: Final = 330.0
"""How long attempts count. Callers try an ejected instance again within five minutes."""
_UNCONFIRMED_S: Final = 240.0
"""How long a single attempt without a response counts, which is too short to raise an alert."""
_EVIDENCE: Final = 3
"""The smallest number of observations from which anything is concluded.

This many successes show a repair or a latency, and this many periods with failures show a pattern.
"""
_UNANSWERED_MIN: Final = 2
"""The number of attempts without a response that shows a fault, because two cause an ejection."""
_OTHERS_MIN: Final = 10
"""The number of attempts on other instances that a comparison needs."""
_PERIODS_MAX: Final = 10
"""The number of periods that are retained for an instance."""
_UNTIMED: Final = -1
"""The value that replaces a latency bucket if too few attempts were timed."""
_SILENT_S: Final = 1.5 * REPORT_S
"""The time within which every process that still calls an instance reports on it."""
_SLOWER_BUCKETS: Final = 7
"""How much slower than the others a slow instance is. Seven buckets are a factor of five."""
_SLOW_BUCKET: Final = bucket_of(100_000_000)
"""The latency below which no instance is slow, because a busy machine adds that much."""
_OVERDUE_BUCKET: Final = bucket_of(OVERDUE_S * 1_000_000_000)
_MACHINES_MAX: Final = 5
"""The number of callers' machines without a response that are retained for an instance."""
_CALLERS_MAX: Final = 100
"""The number of callers that are retained for a service. Any client can invent their names."""
_UNANSWERED: Final = (CONNECT, TIMEOUT, CANCELED)


class InstanceFault(NamedTuple):
    """The fault that the attempts on an instance show."""

    kind: Literal["failing", "blocked", "silent", "flaky", "slow"]
    """A ``blocked`` instance serves the callers on some machines, but not on others.

    A ``silent`` one has not responded to its latest attempt, which does not prove a failure yet.
    """
    detail: str
    """The status of the failures, the machines of the blocked callers, or the latency."""
    stands_out: bool = True
    """False if the other instances are not known to fail less, so the service may be at fault."""


class _Period(msgspec.Struct, gc=False):
    """The attempts on one instance in the reports that arrive within half a report interval."""

    began_s: float
    answered: int = 0
    failed: int = 0
    quickest: int = BUCKETS
    """The lowest latency bucket. The initial value is above all buckets."""
    median: int = _UNTIMED
    """The highest median of the reports as a latency bucket, or ``_UNTIMED``."""


class _Attempts(msgspec.Struct, gc=False):
    """The latest attempts on one instance, as its callers or its provider report them."""

    owner: str
    """The identity whose share of the memory includes this entry."""
    periods: list[_Period] = []
    status: str = UNKNOWN
    """The most frequent status of the failures in the latest report that had any."""
    answered_s: float = -inf
    total_at_answer: int = 0
    """The service's total of attempts at the time of this instance's latest success."""
    unanswered: dict[str, tuple[int, float, float]] = {}
    """The number, first time and last time of each machine's attempts without a response."""

    def add(self, counts: Counts, failed: int, machine: str, now_s: float) -> None:
        periods = self.periods
        answered = counts.requests - counts.errors
        if not periods or now_s - periods[-1].began_s >= REPORT_S / 2:
            periods.append(_Period(now_s))
            del periods[:-_PERIODS_MAX]

        period = periods[-1]
        period.answered += answered
        period.failed += failed
        if counts.latency:
            period.quickest = min(period.quickest, *counts.latency)
            period.median = max(period.median, counts.quantile_bucket(0.5) or 0)

        if answered:
            self.answered_s = now_s
            self.unanswered.pop(machine, None)
        if failed:
            statuses = sorted(FAILURES.intersection(counts.statuses))
            unlabeled = UNKNOWN if counts.errors else TIMEOUT
            self.status = max(statuses, key=counts.statuses.__getitem__, default=unlabeled)
            if machine and self.status in _UNANSWERED:
                self._note_unanswered(machine, answered, failed, now_s)

    def _note_unanswered(self, machine: str, answered: int, failed: int, now_s: float) -> None:
        before, first_s, _ = self.unanswered.pop(machine, (0, now_s, now_s))
        # A few timeouts among successes are normal, and the caller may never call again.
        count = 1 if answered and self.status != CONNECT else before + failed
        self.unanswered[machine] = count, first_s, now_s
        if len(self.unanswered) > _MACHINES_MAX:
            del self.unanswered[next(iter(self.unanswered))]

    def is_failing(self) -> bool:
        """Judge the latest attempts. Those before a repair do not count."""
        answered = failed = 0
        for period in reversed(self.periods):
            is_old = self.periods[-1].began_s - period.began_s > _SILENT_S
            has_enough = is_old and answered + failed >= SAMPLE_MIN
            is_repaired = answered >= _EVIDENCE and not failed
            if has_enough or is_repaired:
                break
            answered += period.answered
            failed += period.failed

        return level_of(failed, answered + failed) == "failing"

    def often_fail(self) -> bool:
        """Return True if failures keep occurring among successes, at an abnormal rate."""
        # An outage that has ended leaves at most two periods with both successes and failures.
        mixed = [bool(period.failed and period.answered) for period in self.periods]
        failed = sum(period.failed for period in self.periods)
        total = failed + sum(period.answered for period in self.periods)
        is_ongoing = sum(mixed) >= _EVIDENCE and any(mixed[-_EVIDENCE:])
        return is_ongoing and level_of(failed, total) != "normal"

    def latest(self) -> tuple[int, int]:
        """Return the numbers of the latest failures and attempts, for a comparison."""
        periods = self.periods[-_EVIDENCE:]
        failed = sum(period.failed for period in periods)
        return failed, failed + sum(period.answered for period in periods)

    def final_failures(self, total: int, reported_s: float) -> int:
        """Count the failures after which the instance has served no call in any later report.

        The report with the failures also has the successes from before the fault, so its
        successes are ignored. ``total`` and ``reported_s`` are those of the ``_Side``. The result
        is 0 if the last success is so recent that the instance may still be serving calls.
        """
        failed = 0
        for period in reversed(self.periods):
            failed += period.failed
            if period.answered:
                break

        is_avoided = total - self.total_at_answer >= _OTHERS_MIN
        is_silent = reported_s - self.answered_s > _SILENT_S
        return failed if is_silent and (is_avoided or not self.periods[-1].answered) else 0

    def blocked_machines(self, reported_s: float) -> list[str]:
        """Return the callers' machines that have had no response for longer than one report."""
        machines = list[str]()
        for machine, (count, first_s, last_s) in self.unanswered.items():
            has_lasted = reported_s > first_s + _SILENT_S
            is_retained = reported_s < last_s + RETAINED_S
            if count >= _UNANSWERED_MIN and has_lasted and is_retained:
                machines.append(machine)
        return sorted(machines)

    def quickest(self) -> int:
        """Return the lowest latency bucket of the latest responses, or ``_UNTIMED``."""
        count = 0
        bucket = BUCKETS
        for period in reversed(self.periods):
            if period.median != _UNTIMED:
                count += period.answered
                bucket = min(bucket, period.quickest)
            if count >= _EVIDENCE:
                return bucket
        return _UNTIMED


class _Side(msgspec.Struct, gc=False):
    """The attempts on a service that either its callers or its providers report."""

    instances: dict[InstanceId, _Attempts] = {}
    total: int = 0
    """The number of attempts on all instances so far."""
    reported_s: float = -inf

    def faults(self, now_s: float) -> Steps[dict[InstanceId, InstanceFault]]:
        faults = dict[InstanceId, InstanceFault]()
        quickest = dict[InstanceId, int]()
        latest = dict[InstanceId, tuple[int, int]]()

        for instance_id, attempts in list(self.instances.items()):
            latest[instance_id] = attempts.latest()
            if (fault := self._fault_of(attempts, now_s)) is not None:
                faults[instance_id] = fault
            else:
                quickest[instance_id] = attempts.quickest()
            yield

        yield from _compare_failures(faults, latest)

        faults |= yield from self._slow_instances(quickest)
        return faults

    def _fault_of(self, attempts: _Attempts, now_s: float) -> InstanceFault | None:
        """Return the fault that an instance's failures show, without a comparison."""
        final = attempts.final_failures(self.total, self.reported_s)
        needed = _UNANSWERED_MIN if attempts.status in _UNANSWERED else FAILURES_MIN
        if final >= needed or attempts.is_failing():
            return InstanceFault("failing", attempts.status)
        if machines := attempts.blocked_machines(self.reported_s):
            return InstanceFault("blocked", ", ".join(machines))

        is_recent = now_s - attempts.periods[-1].began_s < _UNCONFIRMED_S
        if final and is_recent and attempts.status in (CONNECT, TIMEOUT):
            # After one timeout, a quiet caller may avoid an instance for minutes.
            return InstanceFault("silent", attempts.status)
        if is_recent and attempts.often_fail():
            return InstanceFault("flaky", attempts.status)
        return None

    def _slow_instances(
        self, quickest: dict[InstanceId, int]
    ) -> Steps[dict[InstanceId, InstanceFault]]:
        """Find the instances whose quickest responses are much slower than the others' usual."""
        best = min((bucket for bucket in quickest.values() if bucket != _UNTIMED), default=BUCKETS)
        limit = max(_SLOW_BUCKET, best + _SLOWER_BUCKETS)
        slow = {key: bucket for key, bucket in quickest.items() if bucket >= limit}
        if not slow:
            return {}

        usual = yield from self._usual_latency(quickest.keys() - slow.keys())
        faults = dict[InstanceId, InstanceFault]()
        for instance_id, bucket in slow.items():
            if usual is not None and bucket >= usual + _SLOWER_BUCKETS:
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
                if period.median != _UNTIMED:
                    responses[period.median] += period.answered
            yield

        if responses.total() < _OTHERS_MIN:
            return None
        # With a lower quantile, a few calls to a slow route would make an instance seem slow.
        return Counts(latency=responses).quantile_bucket(0.95)


def _compare_failures(
    faults: dict[InstanceId, InstanceFault], latest: dict[InstanceId, tuple[int, int]]
) -> Steps[None]:
    """Mark the faults whose failures are about as frequent on the other instances."""
    if not faults:
        return

    total = Counter[str]()
    faultless = Counter[str]()
    for instance_id, (failed, attempts) in latest.items():
        total.update(failed=failed, attempts=attempts)
        if instance_id not in faults:
            faultless.update(failed=failed, attempts=attempts)
        yield

    for instance_id, fault in list(faults.items()):
        # A refused connection concerns one address, whatever the other instances do.
        if fault.kind in ("failing", "flaky") and fault.detail != CONNECT:
            failed, attempts = latest[instance_id]
            others = total - Counter(failed=failed, attempts=attempts)
            # The instance stands out if, at its failure rate, a group of other instances would have
            # had more than twice as many failures as it did. The test avoids a division by zero.
            is_worse = any(
                failed * group["attempts"] >= (2 * group["failed"] + 1) * attempts
                for group in (others, faultless)
            )
            faults[instance_id] = fault._replace(stands_out=is_worse)
        yield


def _without_resets(counts: Counts) -> Counts:
    """Drop the resets, because some servers end every TCP connection with one."""
    resets = counts.statuses.get(RESET)
    if not resets:
        return counts

    statuses = {status: count for status, count in counts.statuses.items() if status != RESET}
    return replace(counts, errors=max(0, counts.errors - resets), statuses=statuses)


class _Service(msgspec.Struct, gc=False):
    sides: tuple[_Side, _Side]
    """The providers' side, followed by the callers' side."""
    callers: dict[tuple[str, str], float] = {}
    """The time of the latest report of each consumer name and identity."""
    answered_s: float = -inf
    long_call_s: float = -inf
    """The time of the latest success that was overdue. Long calls are then no sign of a hang."""


class InstanceCalls:
    """The latest attempts on all instances, and the callers of each service."""

    def __init__(self) -> None:
        self.unusual: dict[ServiceName, float] = {}
        """The services that may have a fault, with the time of their latest bad or slow attempt."""
        self._services: dict[ServiceName, _Service] = {}
        self._limit = SharedLimit(2 * ROWS_MAX)
        self._expired_s = -inf
        """The time before which reports were discarded by the latest run of ``expire``."""

    def add(
        self, reporter: Reporter, name: ServiceName, rows: list[InstanceCounts], now_s: float
    ) -> None:
        """Add the attempts of a validated report."""
        service = self._services.get(name)
        if service is None:
            service = self._services[name] = _Service((_Side(), _Side()))

        is_caller = reporter.source != "provider"
        caller = (reporter.consumer, reporter.identity)
        if is_caller and (len(service.callers) < _CALLERS_MAX or caller in service.callers):
            service.callers[caller] = now_s

        providers, callers = service.sides
        side = callers if is_caller else providers
        side.reported_s = now_s
        side.total += sum(row.counts.requests for row in rows)
        for row in rows:
            counts = row.counts
            if reporter.source == "tcp":
                counts = _without_resets(counts)

            slowest = max(counts.latency, default=_UNTIMED)
            if counts.errors or counts.client_errors or counts.overdue or slowest >= _SLOW_BUCKET:
                self.unusual[name] = now_s
            is_answered = counts.requests > counts.errors
            # A TCP connection does not show a success, because its responses may all be errors.
            if is_answered and reporter.source != "tcp":
                service.answered_s = now_s
            if slowest >= _OVERDUE_BUCKET:
                service.long_call_s = now_s
            # Overdue attempts count as failures, unless such long calls have recently succeeded.
            hung = counts.overdue if now_s - service.long_call_s > RETAINED_S else 0

            if row.is_long_poll:  # The latency of a long poll says nothing about its instance.
                counts = replace(counts, latency={})
            if not row.id or not (counts.requests or hung):
                continue

            if row.id not in side.instances and self._limit.take(reporter.identity):
                side.instances[row.id] = _Attempts(reporter.identity)
            if (attempts := side.instances.get(row.id)) is not None:
                machine = reporter.machine if is_caller else ""
                is_connected = reporter.source == "tcp" and counts.requests and not counts.errors
                if is_connected and attempts.status in (CONNECT, CANCELED):
                    attempts.periods.clear()  # After a repair, a pool may connect only once.
                # An overdue attempt may also be among the errors.
                attempts.add(counts, max(counts.errors, hung), machine, now_s)
                if is_answered:
                    attempts.total_at_answer = side.total

    def faults(self, name: ServiceName) -> Steps[dict[InstanceId, InstanceFault]]:
        """Return the faults of a service's instances. A failure precedes any other fault."""
        if name not in self.unusual:
            return {}
        providers, callers = self._services[name].sides

        now_s = self._expired_s + RETAINED_S  # This is the time of the latest expiry.
        served = yield from providers.faults(now_s)
        called = yield from callers.faults(now_s)
        failing = {key: fault for key, fault in served.items() if fault.kind == "failing"}
        # The callers' finding overrides the providers', unless the providers see a failure.
        faults = served | called | failing
        for key in served.keys() & called.keys():  # Only one side may know the other instances.
            stands_out = served[key].stands_out or called[key].stands_out
            faults[key] = faults[key]._replace(stands_out=stands_out)
        return faults

    def has_answered(self, name: ServiceName) -> bool:
        """Return True if a recent attempt on a service has succeeded."""
        service = self._services.get(name)
        return service is not None and service.answered_s > self._expired_s

    def callers(self, name: ServiceName) -> Mapping[tuple[str, str], float]:
        """Return the consumer name and the identity of each recent caller of a service."""
        return self._services[name].callers if name in self._services else {}

    def forget(self, name: ServiceName, instance_id: InstanceId) -> None:
        """Forget the attempts on an instance whose process has ended."""
        if name not in self._services:
            return

        for side in self._services[name].sides:
            if (attempts := side.instances.pop(instance_id, None)) is not None:
                self._limit.add(attempts.owner, -1)

    def expire(self, now_s: float) -> Steps[None]:
        """Forget the reports that are too old. Most calls return at once, to save CPU time."""
        if now_s - RETAINED_S < self._expired_s + 2 * REPORT_S:
            return

        since_s = self._expired_s = now_s - RETAINED_S
        for name, service in list(self._services.items()):
            for side in service.sides:
                for instance_id in list(side.instances):
                    attempts = side.instances.get(instance_id)
                    if attempts is not None and attempts.periods[-1].began_s < since_s:
                        self._limit.add(side.instances.pop(instance_id).owner, -1)
                    yield

            service.callers = {key: at_s for key, at_s in service.callers.items() if at_s > since_s}
            is_idle = not any(side.instances or side.reported_s > since_s for side in service.sides)
            if is_idle or self.unusual.get(name, inf) < since_s:
                self.unusual.pop(name, None)
            if is_idle:
                del self._services[name]
            yield
