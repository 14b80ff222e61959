"""Count the instances of each service by health and version, and cache the result.

An instance is *suspect* if the registry has lost contact with it, and is otherwise *heard*. A
*pickable* instance is one that a load balancer may choose. A *resolvable* one is pickable, or would
be if it were heard. A version is *rejected* if the service's routing rule says so.

``Steps`` are generators that yield regularly, so that other work can run.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Final

import msgspec

from waypost._protocol.health_checks import MAINTENANCES
from waypost._protocol.json_views import reason_of
from waypost._protocol.native.diagnostics import ServiceHealth
from waypost._server.catalog.eviction import Census
from waypost._server.catalog.tables.services import key_of
from waypost._server.features.diagnostics.failures import located
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import Steps
from waypost.model import (
    InstanceId,
    Record,
    Revision,
    ServiceName,
    is_drained,
    is_pickable,
    is_resolvable,
)

NAMED_MAX: Final = 3
"""The number of instances that an explanation names, which keeps it on a few lines."""


class InstanceSummary(msgspec.Struct, gc=False):
    """The part of a service's state that changes only with the catalog."""

    health: ServiceHealth
    revisions: tuple[Revision | None, Revision]
    """The revisions of the service and of its checks for which these values are valid."""
    failed: dict[InstanceId, str] = {}
    """A sentence for each of the first few instances that are critical or suspect."""
    is_checked: bool = False
    """True if a pickable instance has a health check of its own."""
    has_suspects: bool = False
    """True if an instance is resolvable but not pickable, because it is suspect."""
    needs_suspects: bool = False
    """True if the heard instances cannot replace the suspect ones."""
    has_failures: bool = False
    """True if an instance is suspect, or is critical without being drained or in maintenance."""


class InstanceSummaries:
    """A cache of the summary of each service's instances."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._cache: dict[ServiceName, InstanceSummary] = {}
        self.evicted_from: set[ServiceName] = set()
        """The services that have lost a resolvable instance in a crash.

        ``ServiceStates`` adds them. A service is removed once a summary finds another resolvable
        instance, or when it has no instances left.
        """
        node.observers.on_services_changed.append(self._forget)

    def _forget(self, names: Iterable[ServiceName]) -> None:
        for name in names:
            self._cache.pop(name, None)
            if name not in self._node.catalog.services.by_name:
                self.evicted_from.discard(name)

    def is_rejected(self, record: Record) -> bool:
        """Return True if the service's routing rule has rejected the instance's version."""
        rule = self._node.catalog.routing(record.instance.service)
        return rule is not None and rule.verdict_on(record.instance.version) == "rejected"

    def _revisions(self, name: ServiceName) -> tuple[Revision | None, Revision]:
        catalog = self._node.catalog
        return catalog.service_revision(name), catalog.checks.revision_of(name)

    def summarize(self, name: ServiceName) -> Steps[InstanceSummary]:
        """Summarize a service's instances. The result is cached until the service changes."""
        catalog = self._node.catalog
        revisions = self._revisions(name)
        cached = self._cache.get(name)
        if cached is not None and cached.revisions == revisions:
            return cached

        summary = InstanceSummary(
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
                if self.is_rejected(record):
                    rejected += 1
                if not summary.is_checked:
                    summary.is_checked = bool(catalog.checks.own(key_of(record)))
            elif is_resolvable(record) or self._has_failed(record):
                summary.has_failures = True
                if is_resolvable(record):  # It would be pickable, but it is suspect.
                    summary.has_suspects = True
                # One note more than can be named shows that further instances are affected.
                if len(summary.failed) <= NAMED_MAX and not self.is_rejected(record):
                    summary.failed[record.instance.id] = _failure_note(record)
            yield

        if summary.has_suspects:
            summary.needs_suspects = yield from self._needs_suspects(name)
        common = dict(versions.most_common(5))  # More do not fit in a row of the overview.
        summary.health = ServiceHealth(
            name, counts.total(), pickable, dict(counts), versions=common, rejected=rejected
        )

        # The catalog may have changed while the loop above was paused.
        if counts and self._revisions(name) == revisions:
            self._cache[name] = summary
            if pickable or summary.has_suspects:
                self.evicted_from.discard(name)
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


def _failure_note(record: Record) -> str:
    word = "suspect" if record.suspect else "critical"
    note = f"{located(record.instance)} is {word}"
    why = reason_of(record)
    return f"{note} ({why})." if why else f"{note}."
