"""Apply the commands that register and deregister nodes.

A node can be registered explicitly (``entries``), but an unregistered node can also have instances
and checks. Each instance stores the name of its node, so the list of instances per node is a
derived index and is not part of the replicated state. Instances without a node are not indexed.

Changing a node's entry or checks requires a grant. Naming a node in an instance does not, so the
catalog records which service came first (see ``Arrivals``).
"""

from typing import Final

from msgspec import structs

from waypost._base.protocol.health_checks import NodeEntry, NodeName, agent_session
from waypost._base.protocol.native.commands import (
    CloseLockSession,
    DropNode,
    Outcome,
    PutNode,
    Refused,
    RemoveMachine,
)
from waypost._server.catalog.instances.checks import node_changed, set_node_checks
from waypost._server.catalog.instances.registrations import remove
from waypost._server.catalog.keys.lock_sessions import close_lock_session
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.ownership import NODE
from waypost.errors import Invalid, Unavailable, UnknownNode
from waypost.model import Cause

# The maximum number of registered nodes. The limit bounds memory use and the size of snapshots.
NODES_MAX: Final = 100_000

# The maximum number of instances that one `RemoveMachine` deregisters, which keeps it short.
REMOVED_AT_ONCE: Final = 256


def put_node(catalog: Catalog, command: PutNode) -> Outcome:
    entry = command.entry
    entries = catalog.nodes.entries
    if not entry.name:
        return Refused(Invalid.code, "The node name must not be empty.")

    before = entries.get(entry.name)
    if before is None and len(entries) >= NODES_MAX:
        return Refused(
            Invalid.code,
            f"The limit of {NODES_MAX} registered nodes has been reached. Deregister unused nodes.",
        )
    if before is None or structs.replace(entry, revision=before.revision) != before:
        _set_entry(catalog, entry.name, structs.replace(entry, revision=catalog.revision))
    return 0


def drop_node(catalog: Catalog, command: DropNode) -> Outcome:
    """Deregister a node, remove its checks and close its lock sessions.

    The instances on the node stay registered.
    """
    name = command.node
    entries = catalog.nodes.entries
    if name not in entries and name not in catalog.checks.nodes:
        return Refused(
            UnknownNode.code,
            f"The node {name!r} is not registered and has no checks. It was removed or never "
            "existed.",
        )

    if name in catalog.checks.nodes:
        set_node_checks(catalog, name, ())
    catalog.owners.release((NODE, name))
    if name in entries:
        _set_entry(catalog, name, None)
        for lock_session in catalog.lock_sessions.all():
            # A native session names its machine only for display.
            if lock_session.node == name and not lock_session.key:
                close_lock_session(catalog, CloseLockSession(lock_session.id))
    return 0


def remove_machine(catalog: Catalog, command: RemoveMachine) -> Outcome:
    """Remove the instances that depend on an agent, and with the last of them the node.

    If the command names a ``host``, only the instances at that host are removed, and the node
    stays. The outcome is the number of instances that remain for a further command.
    """
    name = command.node
    # The agent's session is a TTL check of the node. A negative revision sets no condition on it.
    session = agent_session(catalog.checks.of_node(name))
    if command.revision >= 0 and (session is None or session.revision != command.revision):
        return Refused(Unavailable.code, f"The agent of {name!r} has changed meanwhile. Try again.")

    # An instance with a session is kept alive by its provider, and not by the agent.
    records = [
        record
        for record in map(catalog.services.record, catalog.nodes.on(name))
        if not record.session and command.host in ("", record.instance.host)
    ]

    # For an author, ``is_node`` means that a registry server wrote the command, and not a client.
    is_automatic = catalog.services.author.is_node
    cause: Cause = "lost" if is_automatic else "removed"
    for record in records[:REMOVED_AT_ONCE]:
        service = catalog.services.by_name[record.instance.service]
        remove(catalog, service, record, f"machine {name!r} is gone", cause)

    remaining = max(0, len(records) - REMOVED_AT_ONCE)
    is_machine_cleared = not remaining and not command.host
    if is_machine_cleared:
        drop_node(catalog, DropNode(name))
    elif records and name in catalog.nodes.entries:
        entry = catalog.nodes.entries[name]
        # If the agent returns now, the new revision makes it repeat its registrations.
        _set_entry(catalog, name, structs.replace(entry, revision=catalog.revision))
    return remaining


def _set_entry(catalog: Catalog, name: NodeName, entry: NodeEntry | None) -> None:
    catalog.nodes.revision = catalog.revision
    catalog.nodes.set_entry(name, entry)
    node_changed(catalog, name)
