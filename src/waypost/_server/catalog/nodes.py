"""Nodes: the machines or agents on which instances run, as far as anybody speaks of them.

Somebody may register a node explicitly (``entries``); it needs no entry to have instances or
checks.  Which instances are on a node is an index, and no part of the state: every instance names
its node.  An instance that names none costs nothing here.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from msgspec import structs

from waypost._protocol.commands import CloseLockSession, DropNode, Outcome, PutNode, Refused
from waypost._protocol.health_checks import NodeEntry, NodeName
from waypost._server.catalog.checks import node_changed, set_node_checks
from waypost._server.catalog.lock_sessions import close_lock_session
from waypost._server.catalog.overlay import overlay
from waypost.errors import Invalid, UnknownNode
from waypost.model import InstanceId, InstanceKey, Revision, ServiceName

if TYPE_CHECKING:
    from waypost._server.catalog.state import Catalog

NODES_MAX: Final = 100_000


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


def put_node(catalog: "Catalog", command: PutNode) -> Outcome:
    entry, entries = command.entry, catalog.nodes.entries
    if not entry.name:
        return Refused(Invalid.code, "node: the empty name stands for no node: give one")
    before = entries.get(entry.name)
    if before is None and len(entries) >= NODES_MAX:
        return Refused(
            Invalid.code, f"node: {NODES_MAX} are registered, and no more may be: drop some"
        )
    if before is None or structs.replace(entry, revision=before.revision) != before:
        entries[entry.name] = structs.replace(entry, revision=catalog.revision)
        _entry_changed(catalog, entry.name)
    return 0


def drop_node(catalog: "Catalog", command: DropNode) -> Outcome:
    """Forget a node: its instances stay, and lose its checks; the lock sessions on it end."""
    name, entries = command.node, catalog.nodes.entries
    if name not in entries and name not in catalog.checks.nodes:
        return Refused(
            UnknownNode.code,
            f"node: {name!r} is not registered and has no checks: it is gone, or never was",
        )
    if name in catalog.checks.nodes:
        set_node_checks(catalog, name, ())
    if entries.pop(name, None) is not None:
        _entry_changed(catalog, name)
        for lock_session in catalog.lock_sessions.all():
            if lock_session.node == name:
                close_lock_session(catalog, CloseLockSession(lock_session.id))
    return 0


def _entry_changed(catalog: "Catalog", name: NodeName) -> None:
    catalog.nodes.revision = catalog.revision
    catalog.nodes.note_name(name)
    node_changed(catalog, name)
