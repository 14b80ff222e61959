"""Compute how much of its tenant's quota a command would use.

A *resource* is something that an identity can own, such as an instance, a key or a session. It is
named by (kind, id), or by (service, instance id) if it is an instance. A ``Share`` is the quota
usage of one resource: its owner, and its numbers of instances, checks and bytes. A command's
*charges* are the shares that its resources will have if it succeeds. ``ownership`` compares them
with the quota.

The parameter ``name`` is the name of the identity that is charged.
"""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from waypost._protocol.access.identities import OPERATOR, may_register
from waypost._protocol.health_checks import Check
from waypost._protocol.native.commands import (
    Apply,
    Attach,
    Command,
    DrainHost,
    DropCheck,
    OpenLockSession,
    Override,
    PutCheck,
    PutKey,
    Refused,
    Register,
    RegisterChecked,
    SetRouting,
    Transact,
)
from waypost._protocol.native.declarations import NAMED_KINDS, Entry, EntryChange
from waypost._protocol.versioned import encoded_size
from waypost._server.catalog.declarations import applicant_of, plan, resource_of
from waypost._server.catalog.routing import rule_after
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.overrides import NO_VALUES
from waypost._server.catalog.tables.ownership import (
    KEY,
    LOCK_SESSION,
    ROUTING,
    SESSION,
    Resource,
    Share,
    host_resource,
    override_resource,
)
from waypost.model import Instance
from waypost.model._limits import OUTPUT_BYTES_MAX

_ROW_BYTES: Final = 512
"""The number of bytes that every resource counts toward a quota, in addition to its own size.

This amount accounts for the memory overhead of a table entry. It includes the port and incarnation
of an instance, so a provider that restarts on another port does not change its tenant's usage.
"""
_LOCK_SESSION_BYTES: Final = 8 << 10
"""The number of bytes that a lock session counts toward its owner's quota.

The amount is deliberately higher than the real size. A tenant therefore reaches its quota long
before it has its share of the registry's lock sessions.
"""
_DECLARATION_BYTES: Final = 8 << 10
"""The bytes that a declaration counts toward a quota, in addition to its own size.

Every node monitors a declared service and exports its metrics, which costs more than its row.
"""
_RUNS_BYTES: Final = 64 << 10
"""The further bytes that a worker or a job counts, for the records of its runs.

The runs are not charged one by one. This amount covers all of them if their text is ASCII.
"""


def charges_of(catalog: Catalog, name: str, command: Command) -> dict[Resource, Share]:
    """Return the quota usage of each resource that the command writes, assuming it succeeds."""
    match command:
        case Attach():
            size = _ROW_BYTES + len(command.session.encode())
            return {(SESSION, command.session): Share(name, bytes=size)}
        case RegisterChecked(Register(instance)):
            return charge_of_instance(name, instance, command.checks)
        case PutCheck() | DropCheck():
            return _charge_of_check(catalog, name, command)
        case PutKey() | Transact():
            operations = command.operations if isinstance(command, Transact) else [command]
            charges: dict[Resource, Share] = {}
            for put in operations:
                if isinstance(put, PutKey):
                    size = _ROW_BYTES + len(put.key.encode()) + len(put.value)
                    charges[KEY, put.key] = Share(name, bytes=size)
            return charges
        case Override():
            values = catalog.overrides.values_after(command)
            key = (command.service, command.id)
            share = Share(name, bytes=_ROW_BYTES + encoded_size((key, values)))
            # Removing a value must succeed even if the identity has reached its quota.
            return {} if command.values == NO_VALUES else {override_resource(key): share}
        case DrainHost(host, namespace, service, is_drained=True):
            size = _ROW_BYTES + encoded_size(command)
            return {host_resource(host, namespace, service): Share(name, bytes=size)}
        case SetRouting(service, rule) if rule is not None:
            active = catalog.rule_of(service).active_rollout
            # Pausing or aborting a rollout must succeed even if the identity has reached its quota.
            # The plan was charged when the rollout started. Only the verdict and its witnesses are
            # added later.
            if rule.rollout and active and rule.rollout.plan == active.plan:
                return {}
            size = encoded_size((service, rule_after(catalog, command)))
            return {(ROUTING, service): Share(name, bytes=_ROW_BYTES + size)}
        case Apply():
            return _charges_of_configuration(catalog, name, command)
        case OpenLockSession():
            size = _LOCK_SESSION_BYTES + encoded_size(command)
            return {(LOCK_SESSION, command.id): Share(name, bytes=size)}
        case _:
            return {}


def share_of_instance(name: str, instance: Instance) -> Share:
    """Return the quota usage of an instance without its checks."""
    size = _ROW_BYTES + encoded_size(replace(instance, port=0, incarnation=0))
    return Share(name, instances=1, bytes=size)


def add_checks(share: Share, checks: Sequence[Check]) -> None:
    """Add an instance's checks to its share.

    Each check counts with the longest possible output, because the results of probes are written
    without a quota check.
    """
    share.checks += len(checks)
    for check in checks:
        share.bytes += encoded_size(check) + OUTPUT_BYTES_MAX


def charge_of_instance(
    name: str, instance: Instance, checks: Sequence[Check]
) -> dict[Resource, Share]:
    share = share_of_instance(name, instance)
    add_checks(share, checks)
    return {(instance.service, instance.id): share}


def share_of_node(catalog: Catalog, owner: str, node: str) -> Share:
    """Return the quota usage of a node's stored entry and checks."""
    checks = [state.check for state in catalog.checks.of_node(node)]
    stored_bytes = encoded_size((node, catalog.nodes.entries.get(node), checks))
    size = _ROW_BYTES + stored_bytes + len(checks) * OUTPUT_BYTES_MAX
    return Share(owner, checks=len(checks), bytes=size)


def _charge_of_check(
    catalog: Catalog, name: str, command: PutCheck | DropCheck
) -> dict[Resource, Share]:
    """Return the quota usage of an instance after one of its checks is added or removed.

    The usage is charged to the instance's owner. If the instance has no owner, the usage is charged
    to the identity that sent the command, provided that this identity may register the service.
    """
    key = command.service, command.id
    record = catalog.find(command.service, command.id)
    share = catalog.owners.owned.get(key)
    writer = catalog.identities.by_name.get(name)
    may_own = writer is not None and may_register(writer.grants, command.service)
    if record is None or (share is None and not may_own):
        return {}

    checks = {state.check.id: state.check for state in catalog.checks.own(key)}
    if isinstance(command, PutCheck):
        checks[command.check.id] = command.check
    else:
        checks.pop(command.check_id, None)
    owner = name if share is None else share.owner
    return charge_of_instance(owner, record.instance, list(checks.values()))


def _charges_of_configuration(catalog: Catalog, name: str, command: Apply) -> dict[Resource, Share]:
    """Return the quota usage of the declarations that an identity's command writes or prunes."""
    changes = plan(catalog, command, applicant_of(catalog, name))
    if isinstance(changes, Refused):
        return {}

    wanted = command.entries()
    shares = dict[Resource, Share]()
    for change in changes:
        if change.is_write and change.kind in NAMED_KINDS:
            size = _declaration_bytes(change, wanted.get(change.key))
            shares[resource_of(change.key)] = Share(name, bytes=size)
    return shares


def _declaration_bytes(change: EntryChange, entry: Entry | None) -> int:
    if entry is None:
        return 0
    size = _DECLARATION_BYTES + encoded_size(entry)
    return size if change.kind == "services" else size + _RUNS_BYTES


def without_takeovers(catalog: Catalog, charges: dict[Resource, Share]) -> dict[Resource, Share]:
    """Adjust the quota charges of an admin's write so that existing resources keep their owner.

    Otherwise, revoking an admin would also remove every instance that the admin had edited.

    A resource without an owner is charged only if the write creates it, and the admin is not the
    local operator. Otherwise, it is omitted from the result and stays without an owner.
    """
    retained: dict[Resource, Share] = {}
    for resource, share in charges.items():
        before = catalog.owners.owned.get(resource)
        if before is not None:
            retained[resource] = replace(share, owner=before.owner)
        elif share.owner != OPERATOR and _find(catalog, resource) is None:
            retained[resource] = share
    return retained


def _find(catalog: Catalog, resource: Resource) -> object:
    """Return a stored key, session, lock session or instance, or else None."""
    kind, name = resource
    if kind == KEY:
        return catalog.keys.find(name)
    if kind == SESSION:
        return catalog.sessions.find(name)
    if kind == LOCK_SESSION:
        return catalog.lock_sessions.find(name)
    return catalog.find(kind, name)
