"""Turns the changes of a view into the events of its watches, which also report roles."""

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
        self.apply(diff({}, view.records, view.revision), ())

    def apply(self, changes: list[Change], rerouted: Iterable[ServiceName]) -> list[WatchEvent]:
        """Return an event for each change, and then for each other instance with a new role.

        The view must already have the changes, and the new rules of the ``rerouted`` services.
        """
        names = dict.fromkeys(rerouted)
        changed = set[Key]()
        for change in changes:
            name, instance_id = key = change.record.instance.service, change.record.instance.id
            self.services[name].put(instance_id, None if change.kind == "down" else change.record)
            names[name] = None
            changed.add(key)

        others: list[Key] = []
        for name in names:
            roles = self.services[name]
            groups = list(filter(None, roles.decide(self._rule_of(name))))
            others += [(name, member_id) for member_id in roles.members(groups)]

        at_ms = changes[-1].at_ms if changes else 0
        events = list(map(self._event, changes))
        events += [self._new_role(key, at_ms) for key in others if key not in changed]

        for name in names:
            if not self.services[name].groups:
                del self.services[name]
        return events

    def since(self, known: dict[Key, WatchEvent]) -> list[WatchEvent]:
        """Return the net changes for a reader, given its last event about each instance."""
        view = self._view
        changes = diff(
            {key: event.record for key, event in known.items()}, view.records, view.revision
        )
        changed = {
            (change.record.instance.service, change.record.instance.id) for change in changes
        }
        others = [
            self._new_role(key, 0)
            for key, event in known.items()
            if key not in changed and event.role != self._role_of(event.record)
        ]
        return [
            *map(self._event, changes),
            *sorted(others, key=lambda event: event.role != "serving"),
        ]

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
