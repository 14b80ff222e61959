"""The table of nodes, with an index of the instances on each node."""

from collections.abc import Iterator

from waypost._protocol.health_checks import NodeEntry, NodeName
from waypost._server.catalog.overlay import overlay
from waypost.model import InstanceId, InstanceKey, Revision, ServiceName


class NodeTable:
    """All nodes that are known.

    Invariant: ``on`` lists exactly the instances that name a node, and no node without any.
    """

    __slots__ = ("_capitalised", "_on", "entries", "revision")

    def __init__(self) -> None:
        self.entries: dict[NodeName, NodeEntry] = {}
        self.revision: Revision = 0
        """Of the latest change of any entry, one that is gone included."""
        self._on: dict[NodeName, dict[InstanceId, tuple[ServiceName, ...]]] = {}
        self._capitalised: dict[NodeName, dict[NodeName, None]] = {}
        """The nodes with capitals in their names, by those names in lower case."""

    def on(self, name: NodeName) -> list[InstanceKey]:
        """List the instances on a node, by service and id."""
        return sorted(self.each_on(name))

    def each_on(self, name: NodeName) -> Iterator[InstanceKey]:
        """Go through the instances on a node, in no order."""
        for instance_id, services in self._on.get(name, {}).items():
            for service in services:
                yield service, instance_id

    def with_id(self, name: NodeName, instance_id: InstanceId) -> list[InstanceKey]:
        """List the instances on a node that have an id: one, unless several services use it."""
        services = self._on.get(name, {}).get(instance_id, ())
        return [(service, instance_id) for service in services]

    def has_any(self, name: NodeName) -> bool:
        """Whether an instance is on a node."""
        return name in self._on

    def spellings(self, folded: NodeName) -> list[NodeName]:
        """The nodes with an entry or an instance that have this name in lower case, in order."""
        names = (*self._capitalised.get(folded, ()), folded)
        return sorted(name for name in names if name in self.entries or name in self._on)

    def note_name(self, name: NodeName) -> None:
        """A node may have appeared or gone."""
        folded = name.lower()
        if folded != name:
            self._capitalised.setdefault(folded, {})[name] = None
            if name not in self.entries and name not in self._on:
                del self._capitalised[folded][name]
                if not self._capitalised[folded]:
                    del self._capitalised[folded]

    def overlaid(self) -> "NodeTable":
        copy = NodeTable()
        copy.entries, copy.revision = overlay(self.entries), self.revision
        copy._on = overlay(self._on, overlay)
        return copy

    def moved(self, key: InstanceKey, before: NodeName, node: NodeName) -> None:
        """An instance is on another node now; the empty name stands for none."""
        service, instance_id = key
        if before:
            left = self._on[before]
            others = tuple(each for each in left.pop(instance_id) if each != service)
            if others:
                left[instance_id] = others
            elif not left:
                del self._on[before]
                self.note_name(before)
        if node:
            there = self._on.setdefault(node, {})
            if not there:
                self.note_name(node)
            others = there.get(instance_id, ())
            there[instance_id] = tuple(sorted((*others, service))) if others else (service,)
