"""Decide the state of a service.

``ServiceStates.judge`` is the only source of the state in the lists, the console, the problems, the
metrics and the alerts. The state is only displayed, and never decides who gets calls.

An instance is *suspect*, or *silent*, if the registry has lost contact with it, and is otherwise
*heard*. A *usable* instance is one for which ``is_pickable`` is true. A version is *rejected* if
the service's routing rule has that verdict on it.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Final, Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from waypost._protocol.health_checks import MAINTENANCES
from waypost._protocol.json_views import reason_of
from waypost._protocol.native.diagnostics import Cause, ServiceHealth, ServiceState
from waypost._server.catalog.eviction import Census
from waypost._server.catalog.rows import unpack
from waypost._server.catalog.state import Applied
from waypost._server.catalog.tables.services import key_of
from waypost._server.features.diagnostics.call_faults import CallFaults
from waypost._server.features.diagnostics.failures import (
    explain,
    explain_common_fault,
    explain_fault,
    explain_rejected,
    located,
)
from waypost._server.features.diagnostics.losses import Losses
from waypost._server.features.diagnostics.missing import MissingServices
from waypost._server.features.traffic.instance_calls import InstanceFault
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

Reason = Literal[
    "crashed", "declared", "called", "lost", "suspect", "out of use", "required",
    "bad calls", "common errors", "too few", "partly silent", "impaired",
]  # fmt: skip
"""Why a service is down (first line) or degraded (second line)."""
_NAMED_MAX: Final = 3
"""The number of instances that an explanation names, which keeps it on a few lines."""


class Judgment(NamedTuple):
    """The state of a service, with the parts of its problem."""

    health: ServiceHealth
    reason: Reason | None
    details: str
    """Sentences that name the faulty instances, and explain the failing calls."""
    blocked: str = ""
    """The machines whose callers get no response. Only operators may see them."""


class _Instances(msgspec.Struct, gc=False):
    """The part of a service's state that changes only with the catalog."""

    health: ServiceHealth
    revisions: tuple[Revision | None, Revision]
    """The revisions of the service and of its checks for which these values are valid."""
    failed: dict[InstanceId, str] = {}
    """A sentence for each of the first few instances that are critical or suspect."""
    is_checked: bool = False
    """True if a usable instance has a health check of its own."""
    has_suspects: bool = False
    """True if an instance is resolvable but not usable, because it is silent."""
    needs_suspects: bool = False
    """True if the heard instances cannot replace the silent ones."""
    has_failures: bool = False
    """True if an instance is silent, or is critical without being drained or in maintenance."""


class _Verdict(NamedTuple):
    """The state of a service and its reasons, before they become sentences."""

    state: ServiceState
    reason: Reason | None
    cause: Cause | None
    notes: dict[InstanceId, str]
    """A sentence for each faulty instance."""
    advice: str = ""
    blocked: str = ""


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
        self._cache: dict[ServiceName, _Instances] = {}
        self._evicted_from: set[ServiceName] = set()
        """The services in which a usable instance has crashed, until another one is found."""
        node.observers.on_services_changed.append(self._forget)
        node.observers.on_applied.append(self._note_removals)

    def _forget(self, names: Iterable[ServiceName]) -> None:
        for name in names:
            self._cache.pop(name, None)
            if name not in self._node.catalog.services.by_name:
                self._evicted_from.discard(name)

    def _note_removals(self, _: Revision, applied: Applied) -> None:
        """Note the services with a crash, and forget the calls of removed or replaced instances."""
        calls = self._traffic.instance_calls
        registered = self._node.catalog.services.by_name
        for record in applied.crashed:
            if is_resolvable(record) and record.instance.service in registered:
                self._evicted_from.add(record.instance.service)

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
        instances = yield from self._instances(name)
        health = self._with_settings(name, instances.health)
        notes = self.losses.notes(name) | instances.failed

        if health.pickable:
            verdict = yield from self._judge_usable(health, instances, notes)
        else:
            verdict = self._judge_unusable(health, instances, notes)

        named = list(verdict.notes)[:_NAMED_MAX] if verdict.reason else []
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
        self, health: ServiceHealth, instances: _Instances, notes: dict[InstanceId, str]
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
        self, health: ServiceHealth, instances: _Instances, notes: dict[InstanceId, str]
    ) -> Steps[_Verdict]:
        """Judge a service that has usable instances, mainly by its reported calls."""
        name = health.service
        faulty = yield from self._instance_faults(name)
        faults = [fault for _, fault in faulty]
        failing = [fault for fault in faults if fault.kind == "failing"]
        blocked = [fault for fault in faults if fault.kind == "blocked"]

        # One note more than can be named shows that further instances are affected.
        outliers = [(instance, fault) for instance, fault in faulty if fault.stands_out]
        outliers = outliers[: _NAMED_MAX + 1]
        notes = {
            instance.id: explain_fault(instance, fault) for instance, fault in outliers
        } | notes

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

    def _why_unusable(self, name: ServiceName, instances: _Instances) -> Reason:
        if instances.has_suspects:
            return "suspect"
        has_expired = name in self._evicted_from or self._missing.crash_of(name) is not None
        return "lost" if has_expired or instances.has_failures else "out of use"

    def _instance_faults(self, name: ServiceName) -> Steps[list[tuple[Instance, InstanceFault]]]:
        """Return the faults of the instances that should get calls."""
        usable_faults: list[tuple[Instance, InstanceFault]] = []
        faults = yield from self._traffic.instance_calls.faults(name)
        for instance_id in sorted(faults):
            record = self._node.catalog.find(name, instance_id)
            if record and is_pickable(record) and not self._is_rejected(record):
                usable_faults.append((record.instance, faults[instance_id]))
            yield
        return usable_faults

    def _is_rejected(self, record: Record) -> bool:
        rule = self._node.catalog.routing(record.instance.service)
        return rule is not None and rule.verdict_on(record.instance.version) == "rejected"

    def _revisions(self, name: ServiceName) -> tuple[Revision | None, Revision]:
        catalog = self._node.catalog
        return catalog.service_revision(name), catalog.checks.revision_of(name)

    def _instances(self, name: ServiceName) -> Steps[_Instances]:
        """Summarize a service's instances. The result is cached until the service changes."""
        catalog = self._node.catalog
        revisions = self._revisions(name)
        if (cached := self._cache.get(name)) is not None and cached.revisions == revisions:
            return cached

        instances = _Instances(
            ServiceHealth(name, instances=0, pickable=0, by_health={}), revisions
        )
        pickable = 0
        rejected = 0
        counts = Counter[str]()
        versions = Counter[str]()

        for record in catalog.records(name):
            counts["suspect" if record.suspect else record.health] += 1
            versions[record.instance.version] += 1
            if is_pickable(record):
                pickable += 1
                if self._is_rejected(record):
                    rejected += 1
                if not instances.is_checked:
                    instances.is_checked = bool(catalog.checks.own(key_of(record)))
            elif is_resolvable(record) or self._has_failed(record):
                instances.has_failures = True
                instances.has_suspects |= is_resolvable(record)
                if len(instances.failed) <= _NAMED_MAX and not self._is_rejected(record):
                    instances.failed[record.instance.id] = _failure_note(record)
            yield

        if instances.has_suspects:
            instances.needs_suspects = yield from self._needs_silent(name)
        common = dict(versions.most_common(5))  # More do not fit in a row of the overview.
        instances.health = ServiceHealth(
            name, counts.total(), pickable, dict(counts), versions=common, rejected=rejected
        )

        # The catalog may have changed while the loop above was paused.
        if counts and self._revisions(name) == revisions:
            self._cache[name] = instances
            if pickable or instances.has_suspects:
                self._evicted_from.discard(name)
        return instances

    def _needs_silent(self, name: ServiceName) -> Steps[bool]:
        """Return True if a service has a silent instance that its heard ones cannot replace."""
        catalog = self._node.catalog
        census = Census(catalog.routing(name))
        silent_by_version = dict[str, Record]()
        for record in catalog.records(name):
            census.add(record)
            if record.suspect and is_resolvable(record):
                silent_by_version[record.instance.version] = record
            yield

        return not all(
            census.is_half_heard(record) or census.has_heard_larger_share(record)
            for record in silent_by_version.values()
        )

    def _has_failed(self, record: Record) -> bool:
        """Return True if an instance is critical, but neither drained nor in maintenance."""
        if record.health != "critical" or is_drained(record):
            return False
        table = self._node.catalog.checks
        checks = (*table.own(key_of(record)), *table.of_node(record.instance.node))
        return not any(state.check.id.startswith(MAINTENANCES) for state in checks)


def _failure_note(record: Record) -> str:
    word = "suspect" if record.suspect else "critical"
    note = f"{located(record.instance)} is {word}"
    why = reason_of(record)
    return f"{note} ({why})." if why else f"{note}."


def _cause_of(failing: int, blocked: int, usable: int) -> Cause:
    """Return the cause, given the numbers of failing, blocked and usable instances."""
    if failing >= usable:
        return "failing"
    return "instance" if failing or blocked else "impaired"


def _joined(*sentences: str) -> str:
    return " ".join(filter(None, sentences))
