"""The table of nodes, with an index of the instances on each node.

A node exists if it has been registered, which gives it an entry in the table, or if an instance
names it.
"""

from collections.abc import Iterator
from typing import Final

import msgspec

from waypost._base.protocol.health_checks import NodeEntry, NodeName
from waypost._server.catalog.tables.copy_on_write import overlay
from waypost._server.indexes import discard_from
from waypost.model import InstanceId, InstanceKey, Revision, ServiceName

# The maximum number of services whose order of arrival is recorded per node. A service keeps its
# place after its instances are gone, so the list would otherwise grow forever.
ARRIVALS_MAX: Final = 16


class Arrivals(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The order in which services first registered on a node. The first service owns the node.

    Any service may name any node, so the order decides between conflicting ids and addresses. A
    service keeps its place until the node has no instances, so a restart does not lose it.
    """

    # The revision at which the node got its first instance, or 0 if that was not recorded.
    revision: Revision = 0

    services: tuple[ServiceName, ...] = ()


_UNRECORDED: Final = Arrivals()
_REGISTERED_FIRST: Final = -1  # A sort key that precedes every revision.


class NodeTable:
    """The registered nodes, and an index of the instances on each node.

    Invariant: ``_instances`` contains exactly the instances that name a node, and has no empty
    entries. Every node in ``arrivals`` is in ``_instances``.
    """

    def __init__(self) -> None:
        self.entries: dict[NodeName, NodeEntry] = {}

        # The revision of the latest change to any node entry, including removals.
        self.revision: Revision = 0

        self.arrivals: dict[NodeName, Arrivals] = {}

        # For each node and instance id, the sorted services that have such an instance there.
        self._instances: dict[NodeName, dict[InstanceId, tuple[ServiceName, ...]]] = {}

        # The names of the entries that have each node id.
        self._names_by_id: dict[str, dict[NodeName, None]] = {}

        # An index for case-insensitive lookups, from a lowercase name to its mixed-case spellings.
        self._mixed_case: dict[NodeName, dict[NodeName, None]] = {}

    def set_entry(self, name: NodeName, entry: NodeEntry | None) -> None:
        """Store a node's entry, or remove it if ``entry`` is None."""
        before = self.entries.get(name)
        if before is not None:
            discard_from(self._names_by_id, before.id, name)
        if entry is None:
            del self.entries[name]
        else:
            self.entries[name] = entry
            if entry.id:
                self._names_by_id.setdefault(entry.id, {})[name] = None
        self.note_name(name)

    def with_node_id(self, node_id: str) -> list[NodeName]:
        """Return the names of the entries that have an id."""
        return sorted(self._names_by_id.get(node_id, ()))

    def on(self, name: NodeName) -> list[InstanceKey]:
        """Return the instances on a node, sorted by service and instance id."""
        return sorted(self.each_on(name))

    def each_on(self, name: NodeName) -> Iterator[InstanceKey]:
        """Yield the instances on a node in no particular order."""
        for instance_id, services in self._instances.get(name, {}).items():
            for service in services:
                yield service, instance_id

    def with_id(self, name: NodeName, instance_id: InstanceId) -> list[InstanceKey]:
        """Return the instances on a node that have the given id.

        There may be several, because instances of different services can have the same id.
        """
        services = self._instances.get(name, {}).get(instance_id, ())
        return [(service, instance_id) for service in services]

    def has_any(self, name: NodeName) -> bool:
        return name in self._instances

    def rank(self, name: NodeName, service: ServiceName) -> int:
        """Return a service's rank on a node. The owner has 0, and unknown services come last."""
        services = self.arrivals.get(name, _UNRECORDED).services
        return services.index(service) if service in services else ARRIVALS_MAX

    def note_arrival(self, name: NodeName, service: ServiceName, revision: Revision) -> None:
        """Record that an instance of a service is about to be added to a node."""
        known = self.arrivals.get(name)
        if known is None:
            # If the node already has instances, the time and the order of their arrival are
            # unknown. They get the revision 0 and alphabetical order.
            present = sorted({other for other, _ in self.each_on(name)})[:ARRIVALS_MAX]
            known = Arrivals(0 if present else revision, tuple(present))
        if service not in known.services and len(known.services) < ARRIVALS_MAX:
            known = Arrivals(known.revision, (*known.services, service))
        self.arrivals[name] = known

    def names(self) -> list[NodeName]:
        """Return the registered nodes, and those that only instances name."""
        return [*self.entries, *(name for name in self._instances if name not in self.entries)]

    def spellings(self, folded: NodeName) -> list[NodeName]:
        """Return the known nodes whose lowercase name equals ``folded``, best match first.

        A registered node precedes one that only instances name, and an older node precedes a newer.
        """
        names = (*self._mixed_case.get(folded, ()), folded)
        known = [name for name in names if name in self.entries or name in self._instances]
        known.sort(reverse=True)  # The stable sort below keeps this order for equal seniority.
        return sorted(known, key=self._seniority)

    def _seniority(self, name: NodeName) -> Revision:
        """Return a sort key that puts registered nodes first, and then the others by age."""
        if name in self.entries:
            return _REGISTERED_FIRST
        return self.arrivals.get(name, _UNRECORDED).revision

    def note_name(self, name: NodeName) -> None:
        """Update the case-insensitive index after a node was added or removed."""
        folded = name.lower()
        if folded != name:
            self._mixed_case.setdefault(folded, {})[name] = None
            if name not in self.entries and name not in self._instances:
                discard_from(self._mixed_case, folded, name)

    def overlaid(self) -> NodeTable:
        """Return a copy-on-write view of the table for the dry run of a transaction."""
        copy = NodeTable()
        copy.entries = overlay(self.entries)
        copy.revision = self.revision
        copy._instances = overlay(self._instances, overlay)
        copy.arrivals = overlay(self.arrivals)
        return copy

    def moved(self, key: InstanceKey, before: NodeName, node: NodeName) -> None:
        """Update the index after an instance moved from the node ``before`` to ``node``.

        An empty name means that the instance has no node.
        """
        service, instance_id = key
        if before:
            on_old_node = self._instances[before]
            others = tuple(other for other in on_old_node.pop(instance_id) if other != service)
            if others:
                on_old_node[instance_id] = others
            elif not on_old_node:  # This was the last instance on the node.
                del self._instances[before]
                self.arrivals.pop(before, None)
                self.note_name(before)

        if node:
            on_new_node = self._instances.setdefault(node, {})
            if not on_new_node:  # This is the first instance on the node.
                self.note_name(node)
            others = on_new_node.get(instance_id, ())
            if others:
                on_new_node[instance_id] = tuple(sorted((*others, service)))
            else:
                on_new_node[instance_id] = (service,)
