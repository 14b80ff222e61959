"""Track the records of a watched Waypost registry, and convert them to the entries of a sync.

Waypost knows two things that other registries do not. A *suspect* instance is one that the registry
doubts to be alive, and a routing *rule* divides the traffic among the versions of a service.

Either can make an instance a *spare*, which receives no traffic while other instances can serve.
The entries mark the spares, so that the sync writes them to other registries as critical.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from waypost._compat.sync.entries import BackendEntry
from waypost._protocol.routing.offers import Offers
from waypost._protocol.routing.rules import RoutingRule
from waypost.model import Change, InstanceId, Record, ServiceName

SentRules = Mapping[ServiceName, RoutingRule | None]
"""The rules that the node has sent along with a snapshot or changes. None removes a rule."""


class ServiceUpdate(NamedTuple):
    """The effect of a batch of changes on one service."""

    service: ServiceName
    changed_ids: list[InstanceId]
    entries: list[BackendEntry]
    """The new entries of all remaining instances that the changes may have affected."""


class WatchedRecords:
    def __init__(self) -> None:
        self._records: dict[ServiceName, dict[InstanceId, Record]] = {}
        self._rules: dict[ServiceName, RoutingRule] = {}
        self._may_have_spares: set[ServiceName] = set()
        """The services that had a rule or a suspect instance when their entries were last built."""

    def replace_all(self, snapshot: Iterable[Record], rules: SentRules) -> list[BackendEntry]:
        """Start again from a snapshot, and return the entries of all instances."""
        self._records = {}
        self._rules = {}
        self._may_have_spares = set()
        for record in snapshot:
            self._records.setdefault(record.instance.service, {})[record.instance.id] = record

        entries: list[BackendEntry] = []
        for service, records in self._records.items():
            self._set_rule(service, rules.get(service))
            entries += self._affected_entries(service, changed_ids=records.keys())
        return entries

    def apply(self, changes: Iterable[Change], rules: SentRules) -> list[ServiceUpdate]:
        """Apply changes and rules, and return an update for each service that they concern."""
        ids_by_service = self._store_changes(changes)
        for service in rules:
            ids_by_service.setdefault(service, [])  # The rule may be all that has changed.

        updates: list[ServiceUpdate] = []
        for service, changed_ids in ids_by_service.items():
            # The node sends a service's rule with every change. If none came, there is no rule.
            self._set_rule(service, rules.get(service))
            if service not in self._records:
                continue

            entries = self._affected_entries(service, changed_ids)
            updates.append(ServiceUpdate(service, changed_ids, entries))
            if not self._records[service]:
                del self._records[service]
        return updates

    def _store_changes(self, changes: Iterable[Change]) -> dict[ServiceName, list[InstanceId]]:
        """Update the records, and return the ids of the changed instances by service."""
        ids_by_service: dict[ServiceName, list[InstanceId]] = {}
        for change in changes:
            instance = change.record.instance
            ids_by_service.setdefault(instance.service, []).append(instance.id)
            records = self._records.setdefault(instance.service, {})
            if change.kind == "down":
                records.pop(instance.id, None)
            else:
                records[instance.id] = change.record
        return ids_by_service

    def _set_rule(self, service: ServiceName, rule: RoutingRule | None) -> None:
        """Store or remove a service's rule. No rule is kept for a service without instances."""
        if rule is not None and self._records.get(service):
            self._rules[service] = rule
        else:
            self._rules.pop(service, None)

    def _affected_entries(
        self, service: ServiceName, changed_ids: Iterable[InstanceId]
    ) -> list[BackendEntry]:
        """Return the entries of the changed instances, or of all if spares are involved."""
        by_id = self._records[service]
        rule = self._rules.get(service)
        changed = [by_id[instance_id] for instance_id in changed_ids if instance_id in by_id]

        may_have_had_spares = service in self._may_have_spares
        if not may_have_had_spares and not _can_cause_spares(rule, changed):
            return _entries_of(changed, rule)

        # A change to one instance can make another a spare, or end that state.
        all_records = list(by_id.values())
        if _can_cause_spares(rule, all_records):
            self._may_have_spares.add(service)
        else:
            self._may_have_spares.discard(service)
        return _entries_of(all_records, rule)


def _can_cause_spares(rule: RoutingRule | None, records: list[Record]) -> bool:
    return bool(rule) or any(record.suspect for record in records)


def _entries_of(records: list[Record], rule: RoutingRule | None) -> list[BackendEntry]:
    offers = Offers(rule, records)  # This decides which instances receive traffic.
    return [
        BackendEntry(
            record.instance.id,
            replace(record.instance, incarnation=0, node=""),
            record.health,
            is_spare=offers.of(record).role == "spare",
        )
        for record in records
    ]
