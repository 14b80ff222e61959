"""Decide the state of a service.

``ServiceStates.judge`` is the only source of the state in the lists, the console, the problems, the
metrics and the alerts. The state is only displayed, and never decides who gets calls.

An instance is *suspect*, or *silent*, if the registry has lost contact with it, and is otherwise
*heard*. A *usable* instance is one for which ``is_pickable`` is true. A version is *rejected* if
the service's routing rule has that verdict on it.
"""

from typing import Literal, NamedTuple

from msgspec.structs import replace

from waypost._protocol.native.diagnostics import Cause, ServiceHealth, ServiceState
from waypost._server.catalog.rows import unpack
from waypost._server.catalog.state import Applied
from waypost._server.catalog.tables.services import key_of
from waypost._server.features.diagnostics.call_faults import CallFaults
from waypost._server.features.diagnostics.failures import (
    explain,
    explain_common_fault,
    explain_fault,
    explain_rejected,
)
from waypost._server.features.diagnostics.instance_summaries import (
    NAMED_MAX,
    InstanceSummaries,
    InstanceSummary,
)
from waypost._server.features.diagnostics.losses import Losses
from waypost._server.features.diagnostics.missing import MissingServices
from waypost._server.features.traffic.instance_faults import InstanceFault
from waypost._server.features.traffic.reports import Traffic
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import Steps
from waypost.model import Instance, InstanceId, Revision, ServiceName, is_pickable, is_resolvable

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
    "partly silent",  # The heard instances cannot replace the silent ones.
    "impaired",  # It has any other fault.
]
"""Why a service is down or degraded. The reason selects the message of its problem."""


class Judgment(NamedTuple):
    """The state of a service, with the parts of its problem."""

    health: ServiceHealth
    reason: Reason | None
    details: str
    """Sentences that name the faulty instances, and explain the failing calls."""
    blocked: str = ""
    """The machines whose callers get no response. Only operators may see them."""


class _Verdict(NamedTuple):
    """The state of a service and its reasons, before they become sentences."""

    state: ServiceState
    reason: Reason | None
    cause: Cause | None
    """The kind of fault that the APIs show in ``ServiceHealth.cause``."""
    notes: dict[InstanceId, str]
    """A sentence for each faulty instance."""
    advice: str = ""
    """Sentences about a fault of the whole service."""
    blocked: str = ""
    """The machines whose callers get no response."""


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
        self._summaries = InstanceSummaries(node)
        node.observers.on_applied.append(self._on_applied)

    def _on_applied(self, _: Revision, applied: Applied) -> None:
        """Note the services with a crash, and forget the calls of removed or replaced instances."""
        calls = self._traffic.instance_calls
        registered = self._node.catalog.services.by_name
        for record in applied.crashed:
            if is_resolvable(record) and record.instance.service in registered:
                self._summaries.evicted_from.add(record.instance.service)

        for record, _incarnation in applied.superseded:
            calls.forget(*key_of(record))

        if calls.unusual:
            for name, kind, _author, row in applied.entry.changes:
                if kind == "down" and name in calls.unusual:
                    calls.forget(name, unpack(row).instance.id)

    def candidates(self) -> set[ServiceName]:
        """Return the services that may get a problem without a change to the catalog."""
        return {*self._faults.candidates(), *self._missing.causes()}

    def judge(self, name: ServiceName) -> Steps[Judgment]:
        """Return the state of a service."""
        instances = yield from self._summaries.summarize(name)
        health = self._with_settings(name, instances.health)
        notes = self.losses.notes(name) | instances.failed

        if health.pickable:
            verdict = yield from self._judge_usable(health, instances, notes)
        else:
            verdict = self._judge_unusable(health, instances, notes)

        named = list(verdict.notes)[:NAMED_MAX] if verdict.reason else []
        sentences = [verdict.notes[instance_id] for instance_id in named]
        if named and len(verdict.notes) > len(named):
            sentences.append("Further instances are affected.")
        details = _joined(*sentences, verdict.advice, explain_rejected(health))

        health = replace(health, state=verdict.state, cause=verdict.cause, faulty=tuple(named))
        crash = self._missing.crash_of(name)
        details_repeat_crash = crash is not None and named == [crash.id]
        why = _joined(explain(health, crash), "" if details_repeat_crash else details)
        return Judgment(replace(health, why=why), verdict.reason, details, verdict.blocked)

    def _with_settings(self, name: ServiceName, health: ServiceHealth) -> ServiceHealth:
        """Add a service's declared minimum and its unmeasured versions."""
        catalog = self._node.catalog
        declared = catalog.declarations.services.get(name)
        health = replace(health, min_instances=declared.min_instances if declared else None)

        rule = catalog.routing(name)
        if rule is not None and rule.unmeasured:
            unmeasured = tuple(version for version in health.versions if version in rule.unmeasured)
            health = replace(health, unmeasured=unmeasured)
        return health

    def _judge_unusable(
        self, health: ServiceHealth, instances: InstanceSummary, notes: dict[InstanceId, str]
    ) -> _Verdict:
        """Judge a service that has no usable instance."""
        cause = self._missing.cause_of(health.service)
        reason: Reason | None = cause
        if health.instances:
            reason = self._why_unusable(health.service, instances)
        if reason == "out of use" and health.min_instances:
            reason = "required"

        return _Verdict("down" if reason else "absent", reason, cause, notes)

    def _judge_usable(
        self, health: ServiceHealth, instances: InstanceSummary, notes: dict[InstanceId, str]
    ) -> Steps[_Verdict]:
        """Judge a service that has usable instances, mainly by its reported calls."""
        name = health.service
        faulty = yield from self._instance_faults(name)
        faults = [fault for _, fault in faulty]
        failing = [fault for fault in faults if fault.kind == "failing"]
        blocked = [fault for fault in faults if fault.kind == "blocked"]

        # One note more than can be named shows that further instances are affected.
        outliers = [(instance, fault) for instance, fault in faulty if fault.stands_out]
        outliers = outliers[: NAMED_MAX + 1]
        outlier_notes = {
            instance.id: explain_fault(instance, fault) for instance, fault in outliers
        }
        notes = outlier_notes | notes

        # Start with the fault that the service's calls show as a whole. The faults of single
        # instances take its place if there is none, or if they explain the failing calls.
        cause: Cause | None
        cause, advice = self._faults.fault_of(name, health.pickable) or (None, "")
        if (cause is None and faults) or (cause == "failing" and failing):
            cause = _cause_of(len(failing), len(blocked), health.pickable)
            advice = ""

        # If no faulty instance stands out from the others, the fault is the whole service's.
        is_common = bool(faults) and not outliers
        if is_common:
            worst = failing[0] if failing else faults[0]
            advice = _joined(explain_common_fault(worst), advice)
            if cause == "instance":
                cause = "failing"

        reason: Reason | None = None
        if failing or blocked or name in self._traffic.call_health.failing:
            reason = "common errors" if is_common else "bad calls"
        elif health.is_below_minimum:
            reason = "too few"
        elif instances.needs_suspects:
            reason = "partly silent"
        elif cause or notes:
            reason = "impaired"

        state: ServiceState = "registered"
        if reason:
            state = "degraded"
        elif instances.is_checked or self._traffic.instance_calls.has_answered(name):
            state = "healthy"

        blocked_machines = blocked[0].detail if blocked else ""
        return _Verdict(state, reason, cause, notes, advice, blocked_machines)

    def _why_unusable(self, name: ServiceName, instances: InstanceSummary) -> Reason:
        if instances.has_suspects:
            return "suspect"
        has_expired = (
            name in self._summaries.evicted_from or self._missing.crash_of(name) is not None
        )
        return "lost" if has_expired or instances.has_failures else "out of use"

    def _instance_faults(self, name: ServiceName) -> Steps[list[tuple[Instance, InstanceFault]]]:
        """Return the faults of the instances that should get calls."""
        usable_faults: list[tuple[Instance, InstanceFault]] = []
        faults = yield from self._traffic.instance_calls.faults(name)
        for instance_id in sorted(faults):
            record = self._node.catalog.find(name, instance_id)
            if record and is_pickable(record) and not self._summaries.is_rejected(record):
                usable_faults.append((record.instance, faults[instance_id]))
            yield
        return usable_faults


def _cause_of(failing: int, blocked: int, usable: int) -> Cause:
    """Return the cause, given the numbers of failing, blocked and usable instances."""
    if failing >= usable:
        return "failing"
    return "instance" if failing or blocked else "impaired"


def _joined(*sentences: str) -> str:
    return " ".join(filter(None, sentences))
