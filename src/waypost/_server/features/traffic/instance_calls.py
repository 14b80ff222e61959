"""Collect the latest attempts on every instance, to find those that fail or are slow.

Callers stop using (*eject*) a failing instance after a few attempts, and their retries hide the
failures. An instance is therefore judged by its latest attempts, and not by a window of time. The
fault ends when attempts succeed again, when the instance restarts, or after ``RETAINED_S`` without
attempts. ``instance_faults`` has the rules of that judgment.

The callers and the providers are two *sides* that are judged separately, because both may report
the same attempt. Times are in seconds, on a clock that never jumps.
"""

from collections.abc import Mapping
from math import inf
from typing import Final

import msgspec
from msgspec.structs import replace

from waypost._protocol.reports.statuses import CANCELED, CONNECT, RESET
from waypost._protocol.reports.traffic import OVERDUE_S, REPORT_S, Counts, InstanceCounts, bucket_of
from waypost._server.features.traffic.attempt_history import RETAINED_S, AttemptHistory
from waypost._server.features.traffic.instance_faults import (
    SLOW_BUCKET,
    InstanceFault,
    ServiceAttempts,
)
from waypost._server.features.traffic.slots import Reporter
from waypost._server.features.traffic.store import ROWS_MAX
from waypost._server.runtime.chunking import Steps
from waypost._server.tenants import SharedLimit
from waypost.model import InstanceId, ServiceName

_OVERDUE_BUCKET: Final = bucket_of(OVERDUE_S * 1_000_000_000)
"""The latency from which an attempt was reported as overdue before it ended."""
_CALLERS_MAX: Final = 100
"""The number of callers that are retained for a service. Any client can invent their names."""


def _without_resets(counts: Counts) -> Counts:
    """Drop the resets, because some servers end every TCP connection with one."""
    resets = counts.statuses.get(RESET)
    if not resets:
        return counts

    statuses = {status: count for status, count in counts.statuses.items() if status != RESET}
    return replace(counts, errors=max(0, counts.errors - resets), statuses=statuses)


class _Service(msgspec.Struct, gc=False):
    """The recent reports on one service."""

    served: ServiceAttempts
    """The attempts that the providers report."""
    called: ServiceAttempts
    """The attempts that the callers report."""
    callers: dict[tuple[str, str], float] = {}
    """The time of the latest report of each consumer name and identity."""
    answered_s: float = -inf
    """The time of the latest report with a success."""
    long_call_s: float = -inf
    """The time of the latest success that was overdue. Long calls are then no sign of a hang."""

    @property
    def sides(self) -> tuple[ServiceAttempts, ServiceAttempts]:
        return self.served, self.called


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
            service = _Service(served=ServiceAttempts(), called=ServiceAttempts())
            self._services[name] = service

        is_caller = reporter.source != "provider"
        caller = (reporter.consumer, reporter.identity)
        if is_caller and (len(service.callers) < _CALLERS_MAX or caller in service.callers):
            service.callers[caller] = now_s

        side = service.called if is_caller else service.served
        side.reported_s = now_s
        side.total += sum(row.counts.requests for row in rows)
        for row in rows:
            counts = row.counts
            if reporter.source == "tcp":
                counts = _without_resets(counts)

            slowest = max(counts.latency, default=0)
            if counts.errors or counts.client_errors or counts.overdue or slowest >= SLOW_BUCKET:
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
            if row.id and (counts.requests or hung):
                self._add_to_instance(side, reporter, row.id, counts, hung, now_s)

    def _add_to_instance(
        self,
        side: ServiceAttempts,
        reporter: Reporter,
        instance_id: InstanceId,
        counts: Counts,
        hung: int,
        now_s: float,
    ) -> None:
        """Add attempts to an instance's history, unless the reporter has no room for a new one."""
        history = side.instances.get(instance_id)
        if history is None:
            if not self._limit.take(reporter.identity):
                return
            history = AttemptHistory(owner=reporter.identity)
            side.instances[instance_id] = history

        # A pool may connect only once after a repair, so one TCP connection must end the fault.
        is_connected = reporter.source == "tcp" and counts.requests and not counts.errors
        if is_connected and history.status in (CONNECT, CANCELED):
            history.periods.clear()

        failed = max(counts.errors, hung)  # An overdue attempt may also be among the errors.
        machine = "" if reporter.source == "provider" else reporter.machine
        history.add(counts, failed, machine, now_s)
        if counts.requests > counts.errors:
            history.total_at_answer = side.total

    def faults(self, name: ServiceName) -> Steps[dict[InstanceId, InstanceFault]]:
        """Return the faults of a service's instances, as seen by the callers or the providers."""
        if name not in self.unusual:
            return {}
        service = self._services[name]

        now_s = self._expired_s + RETAINED_S  # This is the time of the latest expiry.
        served = yield from service.served.faults(now_s)
        called = yield from service.called.faults(now_s)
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

        since_s = now_s - RETAINED_S
        self._expired_s = since_s
        for name, service in list(self._services.items()):
            for side in service.sides:
                for instance_id in list(side.instances):
                    attempts = side.instances.get(instance_id)
                    if attempts is not None and attempts.periods[-1].began_s < since_s:
                        self._limit.add(side.instances.pop(instance_id).owner, -1)
                    yield

            service.callers = {key: at_s for key, at_s in service.callers.items() if at_s > since_s}
            is_idle = not any(side.instances or side.reported_s > since_s for side in service.sides)
            is_usual_again = name in self.unusual and self.unusual[name] < since_s
            if is_idle or is_usual_again:
                self.unusual.pop(name, None)
            if is_idle:
                del self._services[name]
            yield
