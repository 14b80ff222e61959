"""Turns the changes of a view into the events of its watches, which also report roles.

The *role* of an instance says whether it should get calls, as in "serving" or "down". It depends on
the other instances and on the service's routing rule, so one change can alter several roles.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable

from waypost._client.consumer.view import Key, View, diff
from waypost._protocol.routing.roles import Roles
from waypost._protocol.routing.rules import RoutingRule
from waypost.model import Change, Record, Role, ServiceName, WatchEvent


class ViewRoles:
    """The roles of a view's instances. All watches of the view share them."""

    def __init__(self, view: View, rule_of: Callable[[ServiceName], RoutingRule | None]) -> None:
        self._view = view
        self._rule_of = rule_of
        self.services = defaultdict[ServiceName, Roles](Roles)
        """The roles of each service that has a usable instance."""

        # Load the view's current records as additions. No watch needs the resulting events.
        self.apply(diff({}, view.records, view.revision), rerouted=())

    def apply(self, changes: list[Change], rerouted: Iterable[ServiceName]) -> list[WatchEvent]:
        """Return an event for each change, and then for each other instance with a new role.

        The view must already have the changes, and the new rules of the ``rerouted`` services.
        """
        affected = dict.fromkeys(rerouted)  # The keys are an ordered set of services.
        changed = set[Key]()
        for change in changes:
            instance = change.record.instance
            record = None if change.kind == "down" else change.record
            self.services[instance.service].put(instance.id, record)
            affected[instance.service] = None
            changed.add((instance.service, instance.id))

        reassigned: list[Key] = []
        for service in affected:
            reassigned += self._decide(service)

        at_ms = changes[-1].at_ms if changes else 0
        events = [self._event(change) for change in changes]
        events += [self._new_role(key, at_ms) for key in reassigned if key not in changed]

        for service in affected:
            if not self.services[service].groups:
                del self.services[service]
        return events

    def _decide(self, service: ServiceName) -> list[Key]:
        """Decide the roles in a service again, and return the instances whose role has changed."""
        roles = self.services[service]
        # A group consists of similar instances that always share a role. Between the groups whose
        # role has changed, ``decide`` yields None to let a caller pause, which is not needed here.
        changed_groups = [group for group in roles.decide(self._rule_of(service)) if group]
        return [(service, instance_id) for instance_id in roles.members(changed_groups)]

    def since(self, known: dict[Key, WatchEvent]) -> list[WatchEvent]:
        """Return the net changes for a reader, given its last event about each instance."""
        known_records = {key: event.record for key, event in known.items()}
        changes = diff(known_records, self._view.records, self._view.revision)
        changed = {
            (change.record.instance.service, change.record.instance.id) for change in changes
        }

        new_roles: list[WatchEvent] = []
        for key, event in known.items():
            if key not in changed and event.role != self._role_of(event.record):
                new_roles.append(self._new_role(key, at_ms=0))

        # The reader learns of the instances that start serving before those that stop.
        new_roles.sort(key=lambda event: event.role != "serving")
        return [self._event(change) for change in changes] + new_roles

    def _role_of(self, record: Record) -> Role:
        roles = self.services.get(record.instance.service)
        return "down" if roles is None else roles.of(record)

    def _event(self, change: Change) -> WatchEvent:
        role: Role = "down" if change.kind == "down" else self._role_of(change.record)
        return WatchEvent(
            change.revision, change.kind, change.record, change.at_ms, change.by, role
        )

    def _new_role(self, key: Key, at_ms: int) -> WatchEvent:
        return self._event(Change(self._view.revision, "changed", self._view.records[key], at_ms))
