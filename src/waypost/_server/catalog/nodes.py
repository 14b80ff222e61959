"""Apply the commands that register and deregister nodes.

In this module, a node is a machine or agent that instances run on. A node can be registered
explicitly (``entries``), but an unregistered node can also have instances and checks. Each instance
stores the name of its node, so the list of instances per node is a derived index and is not part of
the replicated state. Instances without a node are not indexed.

Changing a node's entry or checks requires a grant. Naming a node in an instance does not, so the
catalog records which service came first (see ``Arrivals``).
"""

from typing import Final

from msgspec import structs

from waypost._protocol.commands import CloseLockSession, DropNode, Outcome, PutNode, Refused
from waypost._protocol.health_checks import NodeName
from waypost._server.catalog.checks import node_changed, set_node_checks
from waypost._server.catalog.lock_sessions import close_lock_session
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.ownership import NODE
from waypost.errors import Invalid, UnknownNode

NODES_MAX: Final = 100_000
"""The maximum number of registered nodes.

The limit bounds memory use and the size of snapshots.
"""


def put_node(catalog: Catalog, command: PutNode) -> Outcome:
    entry, entries = command.entry, catalog.nodes.entries
    if not entry.name:
        return Refused(Invalid.code, "The node name must not be empty.")
    before = entries.get(entry.name)
    if before is None and len(entries) >= NODES_MAX:
        return Refused(
            Invalid.code,
            f"The limit of {NODES_MAX} registered nodes has been reached. Deregister unused nodes.",
        )
    if before is None or structs.replace(entry, revision=before.revision) != before:
        entries[entry.name] = structs.replace(entry, revision=catalog.revision)
        _entry_changed(catalog, entry.name)
    return 0


def drop_node(catalog: Catalog, command: DropNode) -> Outcome:
    """Deregister a node, remove its checks and close its lock sessions.

    The instances on the node stay registered.
    """
    name, entries = command.node, catalog.nodes.entries
    if name not in entries and name not in catalog.checks.nodes:
        return Refused(
            UnknownNode.code,
            f"The node {name!r} is not registered and has no checks. It was removed or never "
            "existed.",
        )
    if name in catalog.checks.nodes:
        set_node_checks(catalog, name, ())
    catalog.owners.release((NODE, name))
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
