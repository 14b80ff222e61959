"""Collect the latest attempts on every instance, to find those that fail or are slow.

Callers eject a failing instance after a few attempts, and their retries hide the failures. An
instance is therefore judged by its latest attempts, and not by a window of time. The fault ends
when attempts succeed again, when the instance restarts, or after ``RETAINED_S`` without attempts.
``instance_faults`` has the rules of that judgment, which it applies to each side separately.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping
from math import inf
from typing import Final

import msgspec
from msgspec.structs import replace

from waypost._base.protocol.native.diagnostics import RecentCalls, VersionCalls
from waypost._base.protocol.reports.attempt_keys import OVERDUE_BUCKET
from waypost._base.protocol.reports.failures import FailureCount, total_of
from waypost._base.protocol.reports.statuses import CANCELED, CONNECT, RESET
from waypost._base.protocol.reports.traffic import REPORT_S, Counts, InstanceCounts
from waypost._server.catalog.rows import unpack
from waypost._server.catalog.state import Applied
from waypost._server.catalog.tables.services import key_of
from waypost._server.features.traffic.instance_faults import (
    RETAINED_S,
    SLOW_BUCKET,
    AttemptHistory,
    InstanceFault,
    ServiceAttempts,
)
from waypost._server.features.traffic.slots import Reporter
from waypost._server.features.traffic.store import ROWS_MAX
from waypost._server.runtime.chunking import Steps
from waypost._server.tenants import SharedLimit
from waypost.model import InstanceId, Revision, ServiceName

# The number of instance histories in total. An instance has one for each of the two sides.
_HISTORIES_MAX: Final = 2 * ROWS_MAX

# The minimum time between two searches for old reports, which saves CPU time.
_EXPIRY_INTERVAL_S: Final = 2 * REPORT_S

# The number of callers that are retained for a service. Any client can invent their names.
_CALLERS_MAX: Final = 100

_RECENT_S: Final = 60  # The age up to which `recent` returns attempts.


def _without_resets(counts: Counts) -> Counts:
    """Drop the resets, because some servers end every TCP connection with one."""
    resets = counts.statuses.get(RESET)
    if not resets:
        return counts

    statuses = {status: count for status, count in counts.statuses.items() if status != RESET}
    return replace(counts, errors=max(0, counts.errors - resets), statuses=statuses)


def _combined(by_providers: InstanceFault, by_callers: InstanceFault) -> InstanceFault:
    """Return the fault of an instance on which both sides have found one.

    The callers' finding takes precedence, unless the provider itself reports that it is failing.
    """
    fault = by_providers if by_providers.kind == "failing" else by_callers
    # One side is enough to show that the other instances fail less, because the other side may have
    # no reports on them.
    return fault._replace(stands_out=by_providers.stands_out or by_callers.stands_out)


class _Service(msgspec.Struct, gc=False):
    """The recent reports on one service."""

    by_providers: ServiceAttempts
    by_callers: ServiceAttempts
    # The time of the latest report of each consumer name and identity.
    callers: dict[tuple[str, str], float] = {}
    # The time of the latest report from a reporter that sees calls, and not only connections.
    called_s: float = -inf
    succeeded_s: float = -inf  # The time of the latest report with a success.
    # The time of the latest report with a response that took at least `OVERDUE_S`.
    long_call_s: float = -inf

    @property
    def sides(self) -> tuple[ServiceAttempts, ServiceAttempts]:
        return self.by_providers, self.by_callers

    def count_hung(self, counts: Counts, now_s: float) -> int:
        """Return how many unfinished attempts of a report count as failures.

        An overdue attempt shows a hang, unless the service has recently completed such long calls.
        """
        has_long_calls = now_s - self.long_call_s <= RETAINED_S
        return 0 if has_long_calls else counts.overdue


class InstanceCalls:
    """The latest attempts on all instances, and the callers of each service."""

    def __init__(self) -> None:
        # The services that may have a fault, with the time of their latest bad or slow attempt.
        self.unusual: dict[ServiceName, float] = {}
        self._services: dict[ServiceName, _Service] = {}
        self._limit = SharedLimit(_HISTORIES_MAX)
        # When `expire` last discarded old reports. The queries use it as the current time.
        self._last_expiry_s = -inf
        self._is_expiring = False

    @property
    def age(self) -> object:
        """A value that stays equal as long as no reports expire."""
        return object() if self._is_expiring else self._last_expiry_s

    def add(
        self, reporter: Reporter, name: ServiceName, rows: list[InstanceCounts], now_s: float
    ) -> None:
        """Add the attempts of a validated report."""
        service = self._services.get(name)
        if service is None:
            service = _Service(by_providers=ServiceAttempts(), by_callers=ServiceAttempts())
            self._services[name] = service

        is_caller = reporter.kind != "provider"
        caller = (reporter.consumer, reporter.identity)
        if is_caller and (len(service.callers) < _CALLERS_MAX or caller in service.callers):
            service.callers[caller] = now_s

        side = service.by_callers if is_caller else service.by_providers
        side.reported_s = now_s
        if reporter.kind != "tcp":
            service.called_s = now_s
        side.total += sum(row.counts.requests for row in rows)
        for row in rows:
            counts = _without_resets(row.counts) if reporter.kind == "tcp" else row.counts
            self._add_to_service(name, reporter, counts, now_s)

            hung = service.count_hung(counts, now_s)
            if row.is_long_poll:  # The latency of a long poll says nothing about its instance.
                counts = replace(counts, latency={})
            if row.id and (counts.requests or hung):
                self._add_to_instance(side, reporter, row.id, counts, hung, now_s)

    def _add_to_service(
        self, name: ServiceName, reporter: Reporter, counts: Counts, now_s: float
    ) -> None:
        """Record what the attempts on one instance show about the service as a whole."""
        service = self._services[name]
        slowest = max(counts.latency, default=0)
        if counts.errors or counts.client_errors or counts.overdue or slowest >= SLOW_BUCKET:
            self.unusual[name] = now_s
        if slowest >= OVERDUE_BUCKET:  # The attempt was reported as overdue before it ended.
            service.long_call_s = now_s

        # A TCP connection does not show a success, because its responses may all be errors.
        if counts.requests > counts.errors and reporter.kind != "tcp":
            service.succeeded_s = now_s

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
            history = AttemptHistory(account=reporter.identity)
            side.instances[instance_id] = history

        # A pool may connect only once after a repair, so one TCP connection must end the fault.
        is_connected = reporter.kind == "tcp" and counts.requests and not counts.errors
        if is_connected and history.status in (CONNECT, CANCELED):
            history.periods.clear()

        failed = max(counts.errors, hung)  # An overdue attempt may also be among the errors.
        # The history finds the machines whose callers are blocked, and a provider is no caller.
        machine = "" if reporter.kind == "provider" else reporter.machine
        history.add(counts, failed, machine, now_s)

        if counts.requests > counts.errors:
            # If the total grows much further without another success, callers avoid the instance.
            history.total_at_success = side.total

    def faults(self, name: ServiceName) -> Steps[dict[InstanceId, InstanceFault]]:
        """Return the faults of a service's instances, as seen by the callers or the providers."""
        if name not in self.unusual:
            return {}
        service = self._services[name]

        now_s = self._last_expiry_s  # Read it once, because ``expire`` may run between the steps.
        by_providers = yield from service.by_providers.faults(now_s)
        by_callers = yield from service.by_callers.faults(now_s)

        faults = by_providers | by_callers
        for instance_id in by_providers.keys() & by_callers.keys():
            faults[instance_id] = _combined(by_providers[instance_id], by_callers[instance_id])
        return faults

    def recent(
        self,
        name: ServiceName,
        version_of: Callable[[InstanceId], str | None],
        now_s: float,
        silence_s: float,
    ) -> Steps[RecentCalls]:
        """Return the latest attempts on the instances for which ``version_of`` is not None.

        The service is no longer called once it has had no report for ``silence_s``.
        """
        service = self._services.get(name)
        if service is None or now_s - service.called_s > _RECENT_S:
            return RecentCalls(is_called=False, versions=[])

        counts = defaultdict[tuple[str, int], FailureCount](FailureCount)
        for instance_id in {*service.by_callers.instances, *service.by_providers.instances}:
            yield
            histories = [side.instances.get(instance_id) for side in service.sides]
            sides = [history.recent(now_s, _RECENT_S) for history in histories if history]
            if not sides or (version := version_of(instance_id)) is None:
                continue

            # Both sides may report the same attempt, so take the one that has seen more.
            fuller = max(sides, key=lambda periods: total_of(count for _, count in periods))
            for age_s, count in fuller:
                counts[version, age_s] += count

        rows = [VersionCalls(*key, counts[key].calls, counts[key].failed) for key in sorted(counts)]
        return RecentCalls(now_s - service.called_s <= silence_s, rows)

    def has_succeeded(self, name: ServiceName) -> bool:
        """Return True if a recent attempt on a service has succeeded."""
        service = self._services.get(name)
        return service is not None and service.succeeded_s > self._last_expiry_s - RETAINED_S

    def callers(self, name: ServiceName) -> Mapping[tuple[str, str], float]:
        """Return the consumer name and the identity of each recent caller of a service."""
        return self._services[name].callers if name in self._services else {}

    def on_applied(self, _: Revision, applied: Applied) -> None:
        """Forget the attempts on the instances that a log entry has removed or replaced."""
        for record, _incarnation in applied.superseded:
            self._forget(*key_of(record))

        # Only the services with recent bad or slow calls can have faults to forget.
        if self.unusual:
            for name, change, _author, row in applied.entry.changes:
                if change == "down" and name in self.unusual:
                    self._forget(name, unpack(row).instance.id)

    def _forget(self, name: ServiceName, instance_id: InstanceId) -> None:
        if name not in self._services:
            return

        for side in self._services[name].sides:
            if (attempts := side.instances.pop(instance_id, None)) is not None:
                self._limit.add(attempts.account, -1)

    def expire(self, now_s: float) -> Steps[None]:
        """Forget the reports that are older than ``RETAINED_S``."""
        if now_s - self._last_expiry_s < _EXPIRY_INTERVAL_S:
            return
        self._last_expiry_s = now_s
        self._is_expiring = True

        since_s = now_s - RETAINED_S
        for name, service in list(self._services.items()):
            for side in service.sides:
                for instance_id in list(side.instances):
                    attempts = side.instances.get(instance_id)
                    if attempts is not None and attempts.periods[-1].began_s < since_s:
                        self._limit.add(side.instances.pop(instance_id).account, -1)
                    yield

            service.callers = {key: at_s for key, at_s in service.callers.items() if at_s > since_s}
            is_idle = not any(side.instances or side.reported_s > since_s for side in service.sides)
            is_usual_again = name in self.unusual and self.unusual[name] < since_s
            if is_idle or is_usual_again:
                self.unusual.pop(name, None)
            if is_idle:
                del self._services[name]
            yield
        self._is_expiring = False
