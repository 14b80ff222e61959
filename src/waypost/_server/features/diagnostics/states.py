"""Decide the state of a service.

``ServiceStates.judge`` gives the state to the lists, the console, the problems, the metrics and the
alerts. The state is only displayed, and never decides who gets calls.

Two labels say what is wrong with a service:

- The ``Reason`` is internal, and selects the message of the service's problem. Every unhealthy
  service has one.
- The ``Cause`` is shown by the APIs, and exists in only two cases. For a service without instances,
  it equals the reason: "crashed", "declared" or "called". For one with usable instances, it says
  how calls go wrong: "unreachable", "rejecting", "failing", "instance" or "impaired".

``ServiceHealth.why`` is a summary, plus sentences about single instances and about the whole
service.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Final, Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from waypost._base.protocol.health_checks import MAINTENANCES
from waypost._base.protocol.json_views import reason_of
from waypost._base.protocol.native.diagnostics import Cause, ServiceHealth, ServiceState
from waypost._server.catalog.configuration.applications import is_paused
from waypost._server.catalog.eviction import Census
from waypost._server.catalog.state import Applied
from waypost._server.catalog.tables.services import key_of
from waypost._server.features.diagnostics.call_faults import CallFaults
from waypost._server.features.diagnostics.crashes import Losses
from waypost._server.features.diagnostics.explanations import (
    explain,
    explain_common_fault,
    explain_fault,
    explain_rejected,
    located,
)
from waypost._server.features.diagnostics.missing import MissingServices
from waypost._server.features.traffic.instance_faults import InstanceFault
from waypost._server.features.traffic.reports import Traffic
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import Steps
from waypost.model import (
    Instance,
    InstanceId,
    Record,
    Revision,
    ServiceName,
    is_drained,
    is_pickable,
    is_resolvable,
)

# The number of instances that an explanation names, which keeps it on a few lines.
NAMED_MAX: Final = 3

Reason = Literal[
    # The service has no instance, and is down because:
    "crashed",  # Its last instance has crashed.
    "declared",  # The configuration declares it.
    "called",  # Clients call it.
    # The service has instances but no usable one, and is down because:
    "lost",  # The instances have expired or are critical.
    "suspect",  # Only suspect instances are left.
    "out of use",  # The instances are starting, or were taken out of use.
    "required",  # As for "out of use", but the service also has a declared minimum.
    # The service has usable instances, and is degraded because:
    "bad calls",  # Calls fail, and the reason is not "common errors".
    "common errors",  # Calls fail on instances of which none stands out.
    "too few",  # It has fewer usable instances than its declared minimum.
    "partly silent",  # The other instances cannot replace the suspect ones.
    "impaired",  # It has any other fault.
]


class InstanceSummary(msgspec.Struct, gc=False):
    """The part of a service's state that changes only with the catalog."""

    health: ServiceHealth
    # The revisions of the service and of its checks for which these values are valid.
    revisions: tuple[Revision | None, Revision]
    # A sentence for each of the first few instances that are critical or suspect.
    failed: dict[InstanceId, str] = {}
    is_checked: bool = False  # True if a pickable instance has a health check of its own.
    # True if an instance is resolvable but not pickable, because it is suspect.
    has_suspects: bool = False
    needs_suspects: bool = False  # True if the other instances cannot replace the suspect ones.
    # True if an instance is suspect, or is critical without being drained or in maintenance.
    has_failures: bool = False


def _failure_note(record: Record) -> str:
    word = "suspect" if record.suspect else "critical"
    note = f"{located(record.instance)} is {word}"
    why = reason_of(record)
    return f"{note} ({why})." if why else f"{note}."


class _FaultyInstances:
    """The usable instances of a service on which the reported calls show a fault, if any.

    Failing calls, and callers that cannot reach an instance, weigh more than other faults, such as
    slow responses. An instance is blamed only if the others are known to do better
    (``stands_out``). If none is blamed, the fault is probably that of the whole service.
    """

    def __init__(self, faulty: list[tuple[Instance, InstanceFault]]) -> None:
        self.faults = [fault for _, fault in faulty]
        self.failing = [fault for fault in self.faults if fault.kind == "failing"]
        self._blocked = [fault for fault in self.faults if fault.kind == "blocked"]
        self._outliers = [(instance, fault) for instance, fault in faulty if fault.stands_out]

    @property
    def has_failed_calls(self) -> bool:
        return bool(self.failing or self._blocked)

    @property
    def is_common(self) -> bool:
        return bool(self.faults) and not self._outliers

    @property
    def blocked_machines(self) -> str:
        """The machines whose callers cannot reach the first blocked instance, or ""."""
        return self._blocked[0].detail if self._blocked else ""

    def cause(self, usable: int) -> Cause:
        """Return what the faults mean for a service that has ``usable`` instances in total.

        The cause "failing" blames the whole service, and "instance" only some of its instances.
        """
        if len(self.failing) >= usable:
            return "failing"
        if not self.has_failed_calls:
            return "impaired"
        return "failing" if self.is_common else "instance"

    def notes(self) -> dict[InstanceId, str]:
        """Return a sentence for each of the first few instances that stand out."""
        # One note more than a message can name shows that further instances are affected.
        outliers = self._outliers[: NAMED_MAX + 1]
        return {instance.id: explain_fault(instance, fault) for instance, fault in outliers}

    def common_advice(self) -> str:
        """Return the explanation of a common fault, or "" if there is no common fault."""
        if not self.is_common:
            return ""
        worst = self.failing[0] if self.failing else self.faults[0]
        return explain_common_fault(worst)


class Judgment(NamedTuple):
    """The state of a service, with the parts of its problem."""

    health: ServiceHealth
    reason: Reason | None
    details: str  # Sentences that name the faulty instances, and explain the failing calls.
    blocked: str = ""  # The machines whose callers get no response. Only operators may see them.


class _Verdict(NamedTuple):
    """The state of a service and its reasons, before they become sentences."""

    state: ServiceState
    reason: Reason | None
    cause: Cause | None
    notes: dict[InstanceId, str]  # A sentence for each faulty instance.
    advice: str = ""  # Sentences about a fault of the whole service.
    blocked: str = ""  # The machines whose callers get no response.


class ServiceStates:
    """Combines the catalog, the recent crashes and the reported calls."""

    def __init__(
        self, node: Node, missing: MissingServices, traffic: Traffic, faults: CallFaults
    ) -> None:
        self._node = node
        self._missing = missing
        self._traffic = traffic
        self._faults = faults
        self.losses = Losses(node)
        self._summaries: dict[ServiceName, InstanceSummary] = {}
        # The services that have lost a resolvable instance in a crash. A service is removed once a
        # summary finds another resolvable instance, or when it has no instances left.
        self._evicted_from: set[ServiceName] = set()

    def attach(self) -> None:
        self.losses.attach()
        self._node.observers.on_services_changed.append(self._forget_summaries)
        self._node.observers.on_applied.append(self._on_applied)

    def _on_applied(self, _: Revision, applied: Applied) -> None:
        """Note the services with a crash."""
        registered = self._node.catalog.services.by_name
        for record in applied.crashed:
            if is_resolvable(record) and record.instance.service in registered:
                self._evicted_from.add(record.instance.service)

    def candidates(self) -> set[ServiceName]:
        """Return the services that may get a problem without a change to the catalog."""
        crashing = self.losses.failed_starts.services()
        return {*self._faults.candidates(), *self._missing.causes(), *crashing}

    def with_evidence(self) -> set[ServiceName]:
        """Return the services that may gain evidence without a log entry or a traffic report."""
        crashing = self.losses.failed_starts.services()
        return {*self._faults.with_evidence(), *self._missing.called, *crashing}

    def evidence_of(self, name: ServiceName) -> object | None:
        """Return what ``judge`` reads besides the catalog and the stored traffic, or None.

        The effect of a recent crash changes with time, so its evidence equals no other value.
        """
        if self._has_crashed(name):
            return object()
        evidence = *self._faults.evidence_of(name), name in self._missing.called
        return evidence if any(evidence) else None

    def _has_crashed(self, name: ServiceName) -> bool:
        return name in self._node.catalog.crashes or self.losses.has_any(name)

    def basis_of(self, name: ServiceName) -> object | None:
        """Return a value that stays equal as long as a usable service's judgment does.

        The result is None after a recent crash or bad call, whose effect changes with time.
        """
        if self._has_crashed(name) or self._faults.is_candidate(name):
            return None

        minimum = self._minimum_of(name)
        return (
            *self._revisions(name),
            self._node.catalog.routing(name),
            minimum,
            self._is_paused(name, minimum),
            self._traffic.store.troubled_summary(name),
            self._traffic.instance_calls.has_succeeded(name),
        )

    def judge(self, name: ServiceName) -> Steps[Judgment]:
        """Return the state of a service.

        ``basis_of`` must cover everything that this reads, and so must the list in ``selections``.
        """
        instances = yield from self._summarize(name)
        health = self._with_settings(name, instances.health)
        notes = self.losses.notes(name) | instances.failed

        if health.pickable:
            verdict = yield from self._judge_usable(health, instances, notes)
        else:
            verdict = self._judge_unusable(health, instances, notes)

        return self._explained(health, verdict)

    def _explained(self, health: ServiceHealth, verdict: _Verdict) -> Judgment:
        """Add a verdict to a service's health, and put it into sentences."""
        # The details name the first few faulty instances, if the service is down or degraded.
        named = list(verdict.notes)[:NAMED_MAX] if verdict.reason else []
        sentences = [verdict.notes[instance_id] for instance_id in named]
        if named and len(verdict.notes) > len(named):
            sentences.append("Further instances are affected.")
        details = _joined(*sentences, verdict.advice, explain_rejected(health))

        health = replace(health, state=verdict.state, cause=verdict.cause, faulty=tuple(named))
        crash = self._missing.crash_of(health.service)
        summary = explain(health, crash)

        # The summary already describes a crash, so omit details that name only that instance.
        names_only_crash = crash is not None and named == [crash.id]
        why = summary if names_only_crash else _joined(summary, details)
        return Judgment(replace(health, why=why), verdict.reason, details, verdict.blocked)

    def _with_settings(self, name: ServiceName, health: ServiceHealth) -> ServiceHealth:
        """Add a service's declared minimum and its unmeasured versions."""
        minimum = self._minimum_of(name)
        health = replace(health, min_instances=minimum, is_paused=self._is_paused(name, minimum))

        rule = self._node.catalog.routing(name)
        if rule is not None and rule.unmeasured:
            unmeasured = tuple(version for version in health.versions if version in rule.unmeasured)
            health = replace(health, unmeasured=unmeasured)
        return health

    def _is_paused(self, name: ServiceName, minimum: int | None) -> bool:
        return minimum == 0 and is_paused(self._node.catalog, "services", name)

    def _minimum_of(self, name: ServiceName) -> int | None:
        catalog = self._node.catalog
        declared = catalog.declarations.services.get(name)
        minimum = declared.min_instances if declared else None
        return 0 if minimum and is_paused(catalog, "services", name) else minimum

    def _judge_unusable(
        self, health: ServiceHealth, instances: InstanceSummary, notes: dict[InstanceId, str]
    ) -> _Verdict:
        cause = self._missing.cause_of(health.service)
        if not health.instances and self.losses.failed_starts.loops(health.service):
            cause = "crashed"
        reason: Reason | None
        if health.instances:
            reason = self._why_unusable(health.service, instances)
        else:
            reason = cause  # This is None if nothing needs the service.
        if reason == "out of use" and health.min_instances:
            reason = "required"

        return _Verdict("down" if reason else "absent", reason, cause, notes)

    def _judge_usable(
        self, health: ServiceHealth, instances: InstanceSummary, notes: dict[InstanceId, str]
    ) -> Steps[_Verdict]:
        """Judge a service that has usable instances, mainly by its reported calls."""
        faulty = yield from self._faulty_instances(health.service)
        notes = faulty.notes() | notes
        cause, advice = self._cause_and_advice(health, faulty)

        reason = self._why_degraded(health, instances, faulty)
        if reason is None and (cause or notes):
            reason = "impaired"

        state: ServiceState
        if reason:
            state = "degraded"
        elif instances.is_checked or self._traffic.instance_calls.has_succeeded(health.service):
            state = "healthy"
        else:
            state = "registered"  # Nothing shows whether the service works.
        return _Verdict(state, reason, cause, notes, advice, faulty.blocked_machines)

    def _cause_and_advice(
        self, health: ServiceHealth, faulty: _FaultyInstances
    ) -> tuple[Cause | None, str]:
        """Return how the calls to a service with usable instances go wrong, and the advice.

        The fault that the calls show as a whole takes precedence. The faults of single instances
        are used if there is no such fault, or if they explain why the calls fail.
        """
        service_fault = self._faults.fault_of(health.service, health.pickable)
        if service_fault is None:
            cause = faulty.cause(health.pickable) if faulty.faults else None
            return cause, faulty.common_advice()

        cause, advice = service_fault
        if cause == "failing" and faulty.failing:
            return faulty.cause(health.pickable), faulty.common_advice()
        return cause, _joined(faulty.common_advice(), advice)

    def _why_degraded(
        self, health: ServiceHealth, instances: InstanceSummary, faulty: _FaultyInstances
    ) -> Reason | None:
        """Return the most serious reason other than "impaired", or None if none applies."""
        if faulty.has_failed_calls or health.service in self._traffic.call_health.failing:
            return "common errors" if faulty.is_common else "bad calls"
        if health.is_below_minimum:
            return "too few"
        if instances.needs_suspects:
            return "partly silent"
        return None

    def _why_unusable(self, name: ServiceName, instances: InstanceSummary) -> Reason:
        if instances.has_suspects:
            return "suspect"
        has_expired = name in self._evicted_from or self._missing.crash_of(name) is not None
        return "lost" if has_expired or instances.has_failures else "out of use"

    def _faulty_instances(self, name: ServiceName) -> Steps[_FaultyInstances]:
        """Return the faults of the instances that should get calls."""
        usable_faults: list[tuple[Instance, InstanceFault]] = []
        faults = yield from self._traffic.instance_calls.faults(name)
        for instance_id in sorted(faults):
            record = self._node.catalog.find(name, instance_id)
            if record and is_pickable(record) and not self._is_rejected(record):
                usable_faults.append((record.instance, faults[instance_id]))
            yield
        return _FaultyInstances(usable_faults)

    def _forget_summaries(self, names: Iterable[ServiceName]) -> None:
        for name in names:
            self._summaries.pop(name, None)
            if name not in self._node.catalog.services.by_name:
                self._evicted_from.discard(name)

    def _is_rejected(self, record: Record) -> bool:
        rule = self._node.catalog.routing(record.instance.service)
        return rule is not None and rule.verdict_on(record.instance.version) == "rejected"

    def _revisions(self, name: ServiceName) -> tuple[Revision | None, Revision]:
        catalog = self._node.catalog
        return catalog.service_revision(name), catalog.checks.revision_of(name)

    def _summarize(self, name: ServiceName) -> Steps[InstanceSummary]:
        """Summarize a service's instances. The result is cached until the service changes."""
        catalog = self._node.catalog
        revisions = self._revisions(name)
        cached = self._summaries.get(name)
        if cached is not None and cached.revisions == revisions:
            return cached

        summary = InstanceSummary(
            ServiceHealth(name, instances=0, pickable=0, by_health={}), revisions
        )
        pickable = 0
        rejected = 0
        zero_weight = 0
        counts = Counter[str]()
        versions = Counter[str]()

        for record in catalog.records(name):
            counts["suspect" if record.suspect else record.health] += 1
            versions[record.instance.version] += 1
            zero_weight += record.instance.weight == 0
            if is_pickable(record):
                pickable += 1
                if self._is_rejected(record):
                    rejected += 1
                if not summary.is_checked:
                    summary.is_checked = bool(catalog.checks.own(key_of(record)))
            elif is_resolvable(record) or self._has_failed(record):
                summary.has_failures = True
                if is_resolvable(record):  # It would be pickable, but it is suspect.
                    summary.has_suspects = True
                # One note more than can be named shows that further instances are affected.
                if len(summary.failed) <= NAMED_MAX and not self._is_rejected(record):
                    summary.failed[record.instance.id] = _failure_note(record)
            yield

        if summary.has_suspects:
            summary.needs_suspects = yield from self._needs_suspects(name)
        common = dict(versions.most_common(5))  # More do not fit in a row of the overview.
        summary.health = ServiceHealth(
            name,
            counts.total(),
            pickable,
            dict(counts),
            versions=common,
            rejected=rejected,
            zero_weight=zero_weight,
        )

        # The catalog may have changed while the loop above was paused.
        if counts and self._revisions(name) == revisions:
            self._summaries[name] = summary
            if pickable or summary.has_suspects:
                self._evicted_from.discard(name)
        return summary

    def _needs_suspects(self, name: ServiceName) -> Steps[bool]:
        """Return True if a service has a suspect instance that its heard ones cannot replace."""
        catalog = self._node.catalog
        census = Census(catalog.routing(name))
        suspect_by_version = dict[str, Record]()
        for record in catalog.records(name):
            census.add(record)
            if record.suspect and is_resolvable(record):
                suspect_by_version[record.instance.version] = record
            yield

        # A suspect instance is dispensable if at least half of its version's instances are heard,
        # or if a version with a larger share of the calls has a heard instance.
        return not all(
            census.is_half_heard(record) or census.has_heard_larger_share(record)
            for record in suspect_by_version.values()
        )

    def _has_failed(self, record: Record) -> bool:
        """Return True if an instance is critical, but neither drained nor in maintenance."""
        if record.health != "critical" or is_drained(record):
            return False
        table = self._node.catalog.checks
        checks = (*table.own(key_of(record)), *table.of_node(record.instance.node))
        return not any(state.check.id.startswith(MAINTENANCES) for state in checks)


def _joined(*sentences: str) -> str:
    return " ".join(filter(None, sentences))
