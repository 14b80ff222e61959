"""Keep the records of instances consistent with their health checks.

The *declared* health of an instance is the status set by its provider or by an operator. The health
in its record is the worst of the declared health, its own checks, and the checks of its *node* (the
machine that it runs on). The check table therefore stores the declared health separately, but only
for instances to which a check applies.

A check is *silent* if it is critical only because nothing has arrived, such as a TTL check that was
not renewed. At first, such a check only makes the instance *suspect*. A suspect record has a
``Silence``, which names the reason.

A record is rewritten, and its watchers are notified, only if one of its fields changes. A change
that the record does not show only marks the service as *rechecked*.

A lock session can depend on checks, and is closed when one of them turns critical or disappears.
"""

from msgspec.structs import replace

from waypost._protocol.health_checks import (
    NodeName,
)
from waypost._server.catalog.lock_sessions import close_locks_with_lost_checks
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.checks import CheckedInstance, States
from waypost._server.catalog.tables.ownership import NODE
from waypost._server.catalog.tables.services import key_of
from waypost.model import Health, Instance, Record, ServiceName, Silence


def set_checked(catalog: Catalog, record: Record, checked: CheckedInstance) -> None:
    """Store an instance's declared health and checks, and update its record."""
    instance = record.instance
    key = key_of(record)
    if checked.checks != catalog.checks.own(key):
        _mark_rechecked(catalog, instance.service)
    health, why = catalog.checks.put(key, instance.node, checked)

    _update_record(catalog, record, health, why, record.silence)
    close_locks_with_lost_checks(catalog, instance.node)


def set_silence(catalog: Catalog, record: Record, silence: Silence | None) -> None:
    """Make an instance suspect. With None, it is suspect only if one of its checks is silent."""
    _update_record(catalog, record, record.health, record.why, silence)


def set_node_checks(catalog: Catalog, node: NodeName, states: States) -> None:
    """Replace a node's checks, and update the records of all instances on the node."""
    checks = catalog.checks
    checks.put_of_node(node, states)
    if not states and node not in catalog.nodes.entries:
        catalog.owners.release((NODE, node))

    checks.revision = catalog.revision
    node_changed(catalog, node)

    for key in catalog.nodes.on(node):
        record = catalog.services.record(key)
        checked = checks.instances.get(key) or without_checks(record)
        health, why = checks.put(key, node, checked)
        _update_record(catalog, record, health, why, record.silence)
    close_locks_with_lost_checks(catalog, node)


def node_changed(catalog: Catalog, node: NodeName) -> None:
    """Mark the services on a node as changed after the node's entry or checks changed."""
    for name in sorted({service for service, _ in catalog.nodes.each_on(node)}):
        catalog.checks.revisions[name] = catalog.revision
        catalog.applied.rechecked[name] = None
    catalog.applied.rechecked[""] = None  # The empty name means that a node has changed.


def instance_moved(catalog: Catalog, instance: Instance, left: NodeName) -> None:
    """Update the node index after an instance moved to another node.

    ``left`` is the previous node, or "" if the instance had none.
    """
    if instance.node and catalog.isolates_tenants:
        catalog.nodes.note_arrival(instance.node, instance.service, catalog.revision)
    catalog.nodes.moved((instance.service, instance.id), left, instance.node)
    if left:
        close_locks_with_lost_checks(catalog, left)


def instance_gone(catalog: Catalog, instance: Instance) -> None:
    """Remove the checks and the index entry of an instance that was deregistered."""
    checks = catalog.checks
    key = (instance.service, instance.id)
    if instance.node:
        catalog.nodes.moved(key, instance.node, "")

    had_checks = bool(checks.own(key))
    checks.store(key, None)
    if had_checks:
        _mark_rechecked(catalog, instance.service)
        close_locks_with_lost_checks(catalog, instance.node)

    if instance.service not in catalog.services.by_name:
        checks.revisions.pop(instance.service, None)


def _update_record(
    catalog: Catalog, record: Record, health: Health, why: str, silence: Silence | None
) -> None:
    """Update an instance's record if any of the given values differs from the stored one."""
    # A silence with another cause, such as a lost connection, takes precedence over the checks'.
    if silence is None or silence.is_of_checks:
        silence = catalog.checks.silence_of(key_of(record))
    has_failed = catalog.checks.has_failed(key_of(record))
    stored = record.health, record.why, record.silence, record.has_failed_check
    if (health, why, silence, has_failed) == stored:
        return

    updated = replace(
        record,
        health=health,
        since_ms=record.since_ms if health == record.health else catalog.now_ms,
        why=why,
        suspect=silence is not None,
        revision=catalog.revision,
        silence=silence,
        has_failed_check=has_failed,
    )
    service = catalog.services.by_name[record.instance.service]
    catalog.services.put(service, record, updated)


def _mark_rechecked(catalog: Catalog, name: ServiceName) -> None:
    """Record that a check of one of the service's instances has changed."""
    catalog.checks.revision = catalog.revision
    catalog.checks.revisions[name] = catalog.revision
    catalog.applied.rechecked[name] = None


def without_checks(record: Record) -> CheckedInstance:
    """Build the check table's entry for an instance that has had no checks until now.

    The record's current health becomes the instance's declared health.
    """
    return CheckedInstance(record.health, record.why, ())
