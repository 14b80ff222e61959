"""Track the owner of each resource, to enforce quotas and to clean up after a revocation.

Each resource, such as an instance, a key or a session, belongs to the identity that last wrote it,
and counts toward the quota of that identity's tenant. Admins have no quota and never take over
ownership, so they own only the resources that they create. A command that does not increase the
tenant's usage is never refused, so a tenant at its limit can still renew, update and delete.

A ``Share`` is the owner and the usage of one resource. A command is charged the shares that its
resources will have if it succeeds. The size of some writes is known only after they have run: those
of a node or its check, and a transaction's "set" of a node, service or check. The parameter
``name`` is the identity that is charged.

``run_as_owner`` runs a tenant's command if it passes three tests:

1. Its charges must fit into the quota.
2. If it has writes of unknown size, the quota must not be exceeded already.
3. The tenant must stay within its fair part of the registry's total checks, lock sessions and
   nodes. Otherwise, a few full quotas would reach those limits.

Invariant: between log entries, ``catalog.owners`` contains only existing resources and their sums.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from msgspec.structs import replace

from waypost._base.protocol.access.identities import OPERATOR, Quota, may_register
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native.commands import (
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
from waypost._base.protocol.native.declarations import NAMED_KINDS, Entry, EntryChange
from waypost._base.protocol.versioned import encoded_size
from waypost._server.catalog.configuration.declarations import applier_of, plan, resource_of
from waypost._server.catalog.instances.checks import CHECKS_MAX
from waypost._server.catalog.instances.nodes import NODES_MAX
from waypost._server.catalog.keys.lock_sessions import LOCK_SESSIONS_MAX
from waypost._server.catalog.routing.rules import rule_after
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.keys import Pair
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

# The number of bytes that every resource counts toward a quota, in addition to its own size. This
# amount accounts for the memory overhead of a table entry. It includes the port and incarnation of
# an instance, so a provider that restarts on another port does not change its tenant's usage.
_ROW_BYTES: Final = 512

# The number of bytes that a lock session counts toward its owner's quota. The amount is
# deliberately higher than the real size. A tenant therefore reaches its quota long before it has
# its share of the registry's lock sessions.
_LOCK_SESSION_BYTES: Final = 8 << 10

# The bytes that a declaration counts toward a quota, in addition to its own size. Every node
# monitors a declared service and exports its metrics, which costs more than its row.
_DECLARATION_BYTES: Final = 8 << 10

# The further bytes that a worker or a job counts, for the records of its runs. The runs are not
# charged one by one. This amount covers all of them if their text is ASCII.
_RUNS_BYTES: Final = 64 << 10

_UnsizedWrite = OnNode | OnService | OnCheck

# The `owner` for `_recount` that leaves a resource with the owner that it has.
_CURRENT_OWNER: Final = ""


def run_as_owner(
    catalog: Catalog, acts_for: ActFor, command: Command, run: Callable[[Catalog, Any], Outcome]
) -> Outcome:
    """Run a command, and record the owner of each resource that the command writes.

    Return a refusal instead if the command would exceed a quota or a registry-wide limit.

    This function is the fast path for ``Register`` and ``Attach``. They are the most frequent
    commands, and only the first of the three tests applies to them.
    """
    owners = catalog.owners
    if type(command) is Register:
        instance = command.instance
        resource = (instance.service, instance.id)
        usage = share_of_instance(acts_for.name, instance)
        # The stored usage includes any checks. If it is equal, the instance therefore has no
        # checks, and the command changes neither its owner nor its usage.
        if owners.owned.get(resource) == usage:
            return run(catalog, command)
        if resource in catalog.checks.instances:
            _add_checks(usage, [state.check for state in catalog.checks.own(resource)])
        charges = {resource: usage}
    elif type(command) is Attach:
        charges = charges_of(catalog, acts_for.name, command)
    else:
        return _run_with_all_tests(catalog, acts_for, command, run)

    if acts_for.quota is None:  # The writer is an admin.
        charges = _without_takeovers(catalog, charges)
    elif refused := owners.refusal_of_charges(charges, acts_for.quota):
        return refused

    outcome = run(catalog, command)
    if type(outcome) is not Refused:
        for resource, usage in charges.items():
            owners.put(resource, usage)
    return outcome


def _run_with_all_tests(
    catalog: Catalog, acts_for: ActFor, command: Command, run: Callable[[Catalog, Any], Outcome]
) -> Outcome:
    """Check any command against the limits, run it, and record the owners."""
    charges = charges_of(catalog, acts_for.name, command)
    unsized_writes = _unsized_writes_of(command)

    if acts_for.quota is None:  # The writer is an admin.
        charges = _without_takeovers(catalog, charges)
    elif charges or unsized_writes:
        refused = _refusal(catalog, acts_for.name, acts_for.quota, charges, unsized_writes)
        if refused:
            return refused

    keys_before = {key: catalog.keys.find(key) for kind, key in charges if kind == KEY}
    outcome = run(catalog, command)
    if isinstance(outcome, Refused):
        return outcome

    if charges:
        _record_charges(catalog, charges, keys_before)
    for operation in unsized_writes:
        _record_unsized_write(catalog, acts_for, operation)
    if isinstance(command, DropCheck):  # If the check was a node's, that node now uses less.
        _recount(catalog, (NODE, command.node), _CURRENT_OWNER)
    return outcome


def _refusal(
    catalog: Catalog,
    writer: str,
    quota: Quota,
    charges: dict[Resource, Share],
    unsized_writes: Sequence[_UnsizedWrite],
) -> Refused | None:
    """Run the three tests, and return the refusal of the first one that fails."""
    owners = catalog.owners
    refused = owners.refusal_of_charges(charges, quota) if charges else None
    if not refused and unsized_writes:
        refused = owners.refusal_if_over_quota(writer, quota)
    if refused:
        return refused
    return _refusal_of_registry_limits(catalog, tenant_of(writer), charges, unsized_writes)


def _refusal_of_registry_limits(
    catalog: Catalog,
    tenant: str,
    charges: dict[Resource, Share],
    unsized_writes: Sequence[_UnsizedWrite],
) -> Refused | None:
    """Return a refusal if a command adds more than its tenant's fair part of a limit."""
    owners = catalog.owners

    # Count what the command adds.
    checks = 0
    lock_sessions = 0
    nodes = 0
    for resource, usage in charges.items():
        before = owners.owned.get(resource)
        checks += usage.checks - (0 if before is None else before.checks)
        kind, _ = resource
        if kind == LOCK_SESSION:
            lock_sessions += 1

    for operation in unsized_writes:
        if isinstance(operation, OnNode) and operation.entry.name not in catalog.nodes.entries:
            nodes += 1
        if isinstance(operation, OnCheck):
            existing = catalog.check_on(operation.node, operation.check.id)
            if not existing:
                checks += 1

    # ``fair_room`` lets a tenant hold no more than it leaves free for the others.
    if checks > 0:
        used = owners.total_of_tenant(tenant).checks
        if checks > fair_room(CHECKS_MAX - catalog.checks.count, used):
            return _fair_part_is_used(tenant, "checks", used, CHECKS_MAX)

    if lock_sessions > 0:
        used = owners.held_by_tenant(tenant, LOCK_SESSION)
        if lock_sessions > fair_room(LOCK_SESSIONS_MAX - len(catalog.lock_sessions), used):
            return _fair_part_is_used(tenant, "lock sessions", used, LOCK_SESSIONS_MAX)

    if nodes > 0:
        used = owners.held_by_tenant(tenant, NODE)
        if nodes > fair_room(NODES_MAX - len(catalog.nodes.entries), used):
            return _fair_part_is_used(tenant, "nodes", used, NODES_MAX)
    return None


def _fair_part_is_used(tenant: str, what: str, used: int, limit: int) -> Refused:
    return Refused(
        Rejected.code,
        f"{describe(tenant, 'The')} has {used} {what}, which is its share of the "
        f"registry's limit of {limit}. Remove unused {what}.",
    )


def _unsized_writes_of(command: Command) -> list[_UnsizedWrite]:
    """Return a command's writes of unknown size, each as a transaction's operation."""
    match command:
        case PutNode(entry):
            return [OnNode("set", entry)]
        case PutCheck(node=node, check=check) if node:
            return [OnCheck("set", node, check)]
        case Transact(operations):
            return [
                operation
                for operation in operations
                if isinstance(operation, _UnsizedWrite) and operation.verb == "set"
            ]
        case _:
            return []


def _record_charges(
    catalog: Catalog, charges: dict[Resource, Share], keys_before: dict[str, Pair | None]
) -> None:
    """Store the owner and the usage of each resource that a successful command has written."""
    for resource, usage in charges.items():
        if not usage.bytes:  # The command has removed the resource.
            continue
        # A conditional key write that fails is not reported as a refusal. Update the owner of a
        # key only if the key actually changed.
        kind, key = resource
        if kind != KEY or catalog.keys.find(key) is not keys_before[key]:
            catalog.owners.put(resource, usage)


def _record_unsized_write(catalog: Catalog, acts_for: ActFor, operation: _UnsizedWrite) -> None:
    """Update the usage of the resource that an operation has set, unless the operation failed."""
    # An admin has no quota and takes nothing over.
    writer = _CURRENT_OWNER if acts_for.quota is None else acts_for.name

    # A resource was written by this log entry if it has the catalog's revision.
    match operation:
        case OnService(instance=Instance() as instance):
            # If the operation has replaced an instance, that one kept its id, which is in ``ids``.
            for instance_id in (instance.id, *operation.ids):
                record = catalog.find(instance.service, instance_id)
                if record is not None and record.revision == catalog.revision:
                    _recount(catalog, (instance.service, instance_id), writer)
        case OnNode():
            entry = catalog.nodes.entries.get(operation.entry.name)
            if entry is not None and entry.revision == catalog.revision:
                _recount(catalog, (NODE, entry.name), writer)
        case OnCheck():
            state = catalog.check_on(operation.node, operation.check.id)
            if state is None:
                return
            if not state.node:  # Reporting on an instance does not make the reporter its owner.
                _recount(catalog, (state.service, state.id), _CURRENT_OWNER)
            elif state.revision == catalog.revision:
                _recount(catalog, (NODE, state.node), writer)
        case _:
            pass


def _recount(catalog: Catalog, resource: Resource, owner: str) -> None:
    """Measure an instance or a node, and charge it to ``owner``."""
    owner = owner or catalog.owners.owner_of(resource)
    if not owner:
        return

    kind, name = resource
    if kind == NODE:
        usage = _share_of_node(catalog, owner, name)
    else:  # The resource is an instance's (service, id).
        checks = [state.check for state in catalog.checks.own(resource)]
        usage = share_of_instance(owner, catalog.services.record(resource).instance)
        _add_checks(usage, checks)
    catalog.owners.put(resource, usage)


def release_removed_keys(catalog: Catalog, keys: Iterable[str]) -> None:
    """Release the quota of those changed keys that no longer exist."""
    for key in keys:
        if catalog.keys.find(key) is None:
            catalog.owners.release((KEY, key))


def charges_of(catalog: Catalog, name: str, command: Command) -> dict[Resource, Share]:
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
        # Repeating the command of a native session only takes its lock, which a limit must allow.
        case OpenLockSession() if not (command.key and catalog.lock_sessions.is_native(command.id)):
            size = _LOCK_SESSION_BYTES + encoded_size(command)
            return {(LOCK_SESSION, command.id): Share(name, bytes=size)}
        case _:
            return {}


def share_of_instance(name: str, instance: Instance) -> Share:
    """Return the quota usage of an instance without its checks."""
    size = _ROW_BYTES + encoded_size(replace(instance, port=0, incarnation=0))
    return Share(name, instances=1, bytes=size)


def _add_checks(share: Share, checks: Sequence[Check]) -> None:
    """Add an instance's checks to its share.

    Each check counts with the longest possible output, because the results of probes are written
    without a quota check.
    """
    share.checks += len(checks)
    for check in checks:
        share.bytes += encoded_size(check) + OUTPUT_BYTES_MAX


def _charge_of_instance(
    name: str, instance: Instance, checks: Sequence[Check]
) -> dict[Resource, Share]:
    share = share_of_instance(name, instance)
    _add_checks(share, checks)
    return {(instance.service, instance.id): share}


def _share_of_node(catalog: Catalog, owner: str, node: str) -> Share:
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
    return _charge_of_instance(owner, record.instance, list(checks.values()))


def _charges_of_configuration(catalog: Catalog, name: str, command: Apply) -> dict[Resource, Share]:
    """Return the quota usage of the declarations that an identity's command writes or prunes."""
    changes = plan(catalog, command, applier_of(catalog, name))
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


def _without_takeovers(catalog: Catalog, charges: dict[Resource, Share]) -> dict[Resource, Share]:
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
