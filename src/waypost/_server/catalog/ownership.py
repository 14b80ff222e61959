"""Track the owner of each resource, for enforcing quotas and for cleaning up after revocation.

An instance, key or session belongs to the identity that last wrote it, and counts toward the quota
of that identity's tenant. Admins have no quota and never take over ownership, so they own only the
resources that they create. A command that does not increase the tenant's usage is never refused, so
a tenant at its limit can still renew, update and delete its resources.

A ``Share`` is the quota usage of one resource. A command's *charges* are the shares that its
resources will have if it succeeds. They are compared with the quota before the command runs.

A *setting* is a write of a node or its check, or a transaction's "set" of a node, service or check.
Its usage can only be measured after it has run, so it is refused only if the quota is already
exceeded.

The registry also limits its total numbers of checks, lock sessions and nodes. A few full quotas
would reach those limits, so each tenant gets only its share of them.

Invariant: between log entries, ``owned`` contains only existing resources, and ``totals`` contains
their sums.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from waypost._protocol.access.identities import OPERATOR, may_register
from waypost._protocol.health_checks import Check
from waypost._protocol.native.commands import (
    ActFor,
    Apply,
    Attach,
    Command,
    DrainHost,
    DropCheck,
    OnCheck,
    OnNode,
    OnService,
    OpenLockSession,
    Outcome,
    Override,
    PutCheck,
    PutKey,
    PutNode,
    Refused,
    Register,
    RegisterChecked,
    SetRouting,
    Transact,
)
from waypost._server.catalog import declarations
from waypost._server.catalog.checks import CHECKS_MAX
from waypost._server.catalog.lock_sessions import LOCK_SESSIONS_MAX
from waypost._server.catalog.nodes import NODES_MAX
from waypost._server.catalog.routing import rule_after
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.overrides import NO_VALUES
from waypost._server.catalog.tables.ownership import (
    KEY,
    LOCK_SESSION,
    NODE,
    ROUTING,
    SESSION,
    Resource,
    Share,
    host_resource,
    override_resource,
)
from waypost._server.tenants import describe, fair_room, tenant_of
from waypost.errors import Rejected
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
_WITHOUT_REGISTRY_LIMIT: Final = frozenset((Register, Attach))
"""The frequent commands that add no check, key, lock session or node."""
_encode = msgspec.msgpack.Encoder().encode


def run_as_owner(
    catalog: Catalog,
    acts_for: ActFor,
    command: Command,
    run: Callable[[Catalog, Any], Outcome],
) -> Outcome:
    """Run a command, and record the owner of each resource that the command writes.

    Return a refusal instead if the command would exceed a quota or a share.
    """
    owners = catalog.owners
    if type(command) is Register:
        instance = command.instance
        resource = (instance.service, instance.id)
        share = _share_of(acts_for.name, instance)
        if owners.owned.get(resource) == share:  # Neither the owner nor the usage changes.
            return run(catalog, command)
        if resource in catalog.checks.instances:
            _add_checks(share, [state.check for state in catalog.checks.own(resource)])
        charges = {resource: share}
    else:
        charges = _charges(catalog, acts_for.name, command)

    if acts_for.quota is None:  # The writer is an admin.
        charges = _without_takeovers(catalog, charges)
    elif charges and (refused := owners.excess(charges, acts_for.quota)):
        return refused

    if type(command) not in _WITHOUT_REGISTRY_LIMIT:
        return _run_within_shares(catalog, acts_for, command, run, charges)
    outcome = run(catalog, command)
    if type(outcome) is not Refused:
        for resource, share in charges.items():
            owners.put(resource, share)
    return outcome


def _run_within_shares(
    catalog: Catalog,
    acts_for: ActFor,
    command: Command,
    run: Callable[[Catalog, Any], Outcome],
    charges: dict[Resource, Share],
) -> Outcome:
    """Run a command that is within its quota, but may count toward a registry-wide limit."""
    owners = catalog.owners
    name = acts_for.name
    settings = _settings_of(command)
    if acts_for.quota is not None:
        if settings and (refused := owners.overrun(name, acts_for.quota)):
            return refused
        if refused := _beyond_share(catalog, tenant_of(name), charges, settings):
            return refused

    keys_before = {key: catalog.keys.find(key) for kind, key in charges if kind == KEY}
    outcome = run(catalog, command)
    if isinstance(outcome, Refused):
        return outcome

    for resource, share in charges.items():
        if not share.bytes:  # The command has removed the resource.
            continue
        # A conditional key write that fails is not reported as a refusal. Update the owner of a
        # key only if the key actually changed.
        kind, key = resource
        if kind != KEY or catalog.keys.find(key) is not keys_before[key]:
            owners.put(resource, share)

    for setting in settings:
        _charge_setting(catalog, acts_for, setting)
    if isinstance(command, DropCheck):
        _recount(catalog, (NODE, command.node), owner="")
    return outcome


def _beyond_share(
    catalog: Catalog,
    tenant: str,
    charges: dict[Resource, Share],
    settings: Sequence[OnNode | OnService | OnCheck],
) -> Refused | None:
    """Return a refusal if a command adds more than a tenant's share of a registry-wide limit."""
    owners = catalog.owners
    checks = 0
    lock_sessions = 0
    nodes = 0
    for resource, share in charges.items():
        before = owners.owned.get(resource)
        checks += share.checks - (0 if before is None else before.checks)
        kind, _ = resource
        if kind == LOCK_SESSION:
            lock_sessions += 1

    for setting in settings:
        if isinstance(setting, OnNode) and setting.entry.name not in catalog.nodes.entries:
            nodes += 1
        if isinstance(setting, OnCheck) and not catalog.check_on(setting.node, setting.check.id):
            checks += 1

    if checks > 0:
        has = owners.total_of_tenant(tenant).checks
        if checks > fair_room(CHECKS_MAX - catalog.checks.count, has):
            return _share_is_used(tenant, "checks", has, CHECKS_MAX)

    if lock_sessions > 0:
        has = owners.held_by_tenant(tenant, LOCK_SESSION)
        if lock_sessions > fair_room(LOCK_SESSIONS_MAX - len(catalog.lock_sessions), has):
            return _share_is_used(tenant, "lock sessions", has, LOCK_SESSIONS_MAX)

    if nodes > 0:
        has = owners.held_by_tenant(tenant, NODE)
        if nodes > fair_room(NODES_MAX - len(catalog.nodes.entries), has):
            return _share_is_used(tenant, "nodes", has, NODES_MAX)
    return None


def _share_is_used(tenant: str, what: str, has: int, limit: int) -> Refused:
    return Refused(
        Rejected.code,
        f"{describe(tenant, 'The')} has {has} {what}, which is its share of the "
        f"registry's limit of {limit}. Remove unused {what}.",
    )


def _settings_of(command: Command) -> list[OnNode | OnService | OnCheck]:
    """Return the "set" operations of a transaction, or the equivalent for a node or its check."""
    match command:
        case PutNode(entry):
            return [OnNode("set", entry)]
        case PutCheck(node=node, check=check) if node:
            return [OnCheck("set", node, check)]
        case Transact(operations):
            settings = (
                operation
                for operation in operations
                if isinstance(operation, OnNode | OnService | OnCheck)
            )
            return [setting for setting in settings if setting.verb == "set"]
        case _:
            return []


def _charge_setting(
    catalog: Catalog, acts_for: ActFor, setting: OnNode | OnService | OnCheck
) -> None:
    """Update the usage of the resource that an operation has set, unless the operation failed."""
    # An admin has no quota and takes nothing over. With "", the resource keeps its owner.
    # A resource was written by this log entry if it has the catalog's revision.
    writer = "" if acts_for.quota is None else acts_for.name
    if isinstance(setting, OnService):
        if (instance := setting.instance) is not None:
            for instance_id in (instance.id, *setting.ids):
                record = catalog.find(instance.service, instance_id)
                if record is not None and record.revision == catalog.revision:
                    _recount(catalog, (instance.service, instance_id), writer)
    elif isinstance(setting, OnNode):
        entry = catalog.nodes.entries.get(setting.entry.name)
        if entry is not None and entry.revision == catalog.revision:
            _recount(catalog, (NODE, entry.name), writer)
    elif state := catalog.check_on(setting.node, setting.check.id):
        if not state.node:  # Reporting on an instance does not make the reporter its owner.
            _recount(catalog, (state.service, state.id), owner="")
        elif state.revision == catalog.revision:
            _recount(catalog, (NODE, state.node), writer)


def _recount(catalog: Catalog, resource: Resource, owner: str) -> None:
    """Measure an instance or a node, and charge it to ``owner`` or else to its current owner."""
    owner = owner or catalog.owners.owner_of(resource)
    if not owner:
        return

    kind, name = resource
    if kind == NODE:
        checks = [state.check for state in catalog.checks.of_node(name)]
        encoded = _encode((name, catalog.nodes.entries.get(name), checks))
        size = _ROW_BYTES + len(encoded) + len(checks) * OUTPUT_BYTES_MAX
        share = Share(owner, checks=len(checks), bytes=size)
    else:
        checks = [state.check for state in catalog.checks.own(resource)]
        instance = catalog.services.record(resource).instance
        share = _charge_of_instance(owner, instance, checks)[resource]
    catalog.owners.put(resource, share)


def release_removed_keys(catalog: Catalog, keys: Iterable[str]) -> None:
    """Release the quota of those changed keys that no longer exist."""
    for key in keys:
        if catalog.keys.find(key) is None:
            catalog.owners.release((KEY, key))


def _charges(catalog: Catalog, name: str, command: Command) -> dict[Resource, Share]:
    """Return the quota usage of each resource that the command writes, assuming it succeeds."""
    match command:
        case Attach():
            size = _ROW_BYTES + len(command.session.encode())
            return {(SESSION, command.session): Share(name, bytes=size)}
        case RegisterChecked(Register(instance)):
            return _charge_of_instance(name, instance, command.checks)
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
            share = Share(name, bytes=_ROW_BYTES + len(_encode((key, values))))
            # Removing a value must succeed even if the identity has reached its quota.
            return {} if command.values == NO_VALUES else {override_resource(key): share}
        case DrainHost(host, namespace, service, is_drained=True):
            size = _ROW_BYTES + len(_encode(command))
            return {host_resource(host, namespace, service): Share(name, bytes=size)}
        case SetRouting(service, rule) if rule is not None:
            active = catalog.rule_of(service).active_rollout
            # Pausing or aborting a rollout must succeed even if the identity has reached its quota.
            # The plan was charged when the rollout started. Only the verdict and its witnesses are
            # added later.
            if rule.rollout and active and rule.rollout.plan == active.plan:
                return {}
            size = len(_encode((service, rule_after(catalog, command))))
            return {(ROUTING, service): Share(name, bytes=_ROW_BYTES + size)}
        case Apply():
            return declarations.charges(catalog, name, command)
        case OpenLockSession():
            size = _LOCK_SESSION_BYTES + len(_encode(command))
            return {(LOCK_SESSION, command.id): Share(name, bytes=size)}
        case _:
            return {}


def _share_of(name: str, instance: Instance) -> Share:
    """Return the quota usage of an instance without its checks."""
    size = _ROW_BYTES + len(_encode(replace(instance, port=0, incarnation=0)))
    return Share(name, instances=1, bytes=size)


def _add_checks(share: Share, checks: Sequence[Check]) -> None:
    """Add an instance's checks to its share.

    Each check counts with the longest possible output, because the results of probes are written
    without a quota check.
    """
    share.checks += len(checks)
    for check in checks:
        share.bytes += len(_encode(check)) + OUTPUT_BYTES_MAX


def _charge_of_instance(
    name: str, instance: Instance, checks: Sequence[Check]
) -> dict[Resource, Share]:
    share = _share_of(name, instance)
    _add_checks(share, checks)
    return {(instance.service, instance.id): share}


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
    return _charge_of_instance(owner, record.instance, list(checks.values()))


def _without_takeovers(catalog: Catalog, charges: dict[Resource, Share]) -> dict[Resource, Share]:
    """Adjust the quota charges of an admin's write so that existing resources keep their owner.

    Otherwise, revoking an admin would also remove every instance that the admin had edited.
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
    kind, name = resource
    if kind == KEY:
        return catalog.keys.find(name)
    if kind == SESSION:
        return catalog.sessions.find(name)
    if kind == LOCK_SESSION:
        return catalog.lock_sessions.find(name)
    return catalog.find(kind, name)
