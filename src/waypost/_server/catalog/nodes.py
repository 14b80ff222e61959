"""Nodes: the machines or agents on which instances run, as far as anybody speaks of them.

Somebody may register a node explicitly (``entries``); it needs no entry to have instances or
checks.  Which instances are on a node is an index, and no part of the state: every instance names
its node.  An instance that names none costs nothing here.
"""

from typing import Final

from msgspec import structs

from waypost._protocol.commands import CloseLockSession, DropNode, Outcome, PutNode, Refused
from waypost._protocol.health_checks import NodeName
from waypost._server.catalog.checks import node_changed, set_node_checks
from waypost._server.catalog.lock_sessions import close_lock_session
from waypost._server.catalog.state import Catalog
from waypost.errors import Invalid, UnknownNode

NODES_MAX: Final = 100_000


def put_node(catalog: Catalog, command: PutNode) -> Outcome:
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


def drop_node(catalog: Catalog, command: DropNode) -> Outcome:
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


def _entry_changed(catalog: Catalog, name: NodeName) -> None:
    catalog.nodes.revision = catalog.revision
    catalog.nodes.note_name(name)
    node_changed(catalog, name)
