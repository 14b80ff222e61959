"""Track the owner of each resource, for enforcing quotas and for cleaning up after revocation.

An instance, key or session belongs to the identity that last wrote it, and counts toward the quota
of that identity's *tenant*, which is the identity itself or its trust rule. Admins have no quota
and never take over ownership, so they own only the resources that they create. A command that does
not increase the tenant's usage is never refused, so a tenant at its limit can still renew, update
and delete its resources.

A tenant's command must pass three tests before it runs:

1. Its *charges* must fit into the quota. They give the usage (a ``Share``) that each resource will
   have if the command succeeds. The module ``charges`` computes them.
2. If it has *set operations*, the quota must not be exceeded already. These are the writes of a
   node or its check, and a transaction's "set" of a node, service or check. Their usage can only
   be measured after they have run.
3. The tenant must stay within its fair part of the registry's total checks, lock sessions and
   nodes. Otherwise, a few full quotas would reach those limits.

Invariant: between log entries, ``catalog.owners`` contains only existing resources and their sums.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from waypost._protocol.native.commands import (
    ActFor,
    Attach,
    Command,
    DropCheck,
    OnCheck,
    OnNode,
    OnService,
    Outcome,
    PutCheck,
    PutNode,
    Refused,
    Register,
    Transact,
)
from waypost._server.catalog.charges import (
    add_checks,
    charge_of_instance,
    charges_of,
    share_of_instance,
    share_of_node,
    without_takeovers,
)
from waypost._server.catalog.checks import CHECKS_MAX
from waypost._server.catalog.lock_sessions import LOCK_SESSIONS_MAX
from waypost._server.catalog.nodes import NODES_MAX
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.ownership import KEY, LOCK_SESSION, NODE, Resource, Share
from waypost._server.tenants import describe, fair_room, tenant_of
from waypost.errors import Rejected
from waypost.model import Instance

_SetOperation = OnNode | OnService | OnCheck
_WITHOUT_REGISTRY_LIMIT: Final = frozenset((Register, Attach))
"""The frequent commands that add no check, key, lock session or node."""
_CURRENT_OWNER: Final = ""
"""The ``owner`` for ``_recount`` that leaves a resource with the owner that it has."""


def run_as_owner(
    catalog: Catalog,
    acts_for: ActFor,
    command: Command,
    run: Callable[[Catalog, Any], Outcome],
) -> Outcome:
    """Run a command, and record the owner of each resource that the command writes.

    Return a refusal instead if the command would exceed a quota or a registry-wide limit.
    """
    owners = catalog.owners
    if type(command) is Register:  # The most frequent command is charged here, for speed.
        instance = command.instance
        resource = (instance.service, instance.id)
        share = share_of_instance(acts_for.name, instance)
        if owners.owned.get(resource) == share:  # Neither the owner nor the usage changes.
            return run(catalog, command)
        if resource in catalog.checks.instances:
            add_checks(share, [state.check for state in catalog.checks.own(resource)])
        charges = {resource: share}
    else:
        charges = charges_of(catalog, acts_for.name, command)

    if acts_for.quota is None:  # The writer is an admin.
        charges = without_takeovers(catalog, charges)
    elif charges:
        refused = owners.excess(charges, acts_for.quota)
        if refused:
            return refused

    if type(command) not in _WITHOUT_REGISTRY_LIMIT:
        return _run_within_registry_limits(catalog, acts_for, command, run, charges)
    outcome = run(catalog, command)
    if type(outcome) is not Refused:
        for resource, share in charges.items():
            owners.put(resource, share)
    return outcome


def _run_within_registry_limits(
    catalog: Catalog,
    acts_for: ActFor,
    command: Command,
    run: Callable[[Catalog, Any], Outcome],
    charges: dict[Resource, Share],
) -> Outcome:
    """Run a command that is within its quota, but may count toward a registry-wide limit."""
    owners = catalog.owners
    name = acts_for.name
    set_operations = _set_operations_of(command)
    if acts_for.quota is not None:
        if set_operations:
            refused = owners.overrun(name, acts_for.quota)
            if refused:
                return refused
        refused = _refusal_of_registry_limits(catalog, tenant_of(name), charges, set_operations)
        if refused:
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

    for operation in set_operations:
        _charge_set_operation(catalog, acts_for, operation)
    if isinstance(command, DropCheck):
        _recount(catalog, (NODE, command.node), _CURRENT_OWNER)
    return outcome


def _refusal_of_registry_limits(
    catalog: Catalog,
    tenant: str,
    charges: dict[Resource, Share],
    set_operations: Sequence[_SetOperation],
) -> Refused | None:
    """Return a refusal if a command adds more than a tenant's share of a registry-wide limit."""
    owners = catalog.owners

    # Count what the command adds.
    checks = 0
    lock_sessions = 0
    nodes = 0
    for resource, share in charges.items():
        before = owners.owned.get(resource)
        checks += share.checks - (0 if before is None else before.checks)
        kind, _ = resource
        if kind == LOCK_SESSION:
            lock_sessions += 1

    for operation in set_operations:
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
            return _share_is_used(tenant, "checks", used, CHECKS_MAX)

    if lock_sessions > 0:
        used = owners.held_by_tenant(tenant, LOCK_SESSION)
        if lock_sessions > fair_room(LOCK_SESSIONS_MAX - len(catalog.lock_sessions), used):
            return _share_is_used(tenant, "lock sessions", used, LOCK_SESSIONS_MAX)

    if nodes > 0:
        used = owners.held_by_tenant(tenant, NODE)
        if nodes > fair_room(NODES_MAX - len(catalog.nodes.entries), used):
            return _share_is_used(tenant, "nodes", used, NODES_MAX)
    return None


def _share_is_used(tenant: str, what: str, used: int, limit: int) -> Refused:
    return Refused(
        Rejected.code,
        f"{describe(tenant, 'The')} has {used} {what}, which is its share of the "
        f"registry's limit of {limit}. Remove unused {what}.",
    )


def _set_operations_of(command: Command) -> list[_SetOperation]:
    """Return the "set" operations of a transaction, or the equivalent for a node or its check."""
    match command:
        case PutNode(entry):
            return [OnNode("set", entry)]
        case PutCheck(node=node, check=check) if node:
            return [OnCheck("set", node, check)]
        case Transact(operations):
            return [
                operation
                for operation in operations
                if isinstance(operation, _SetOperation) and operation.verb == "set"
            ]
        case _:
            return []


def _charge_set_operation(catalog: Catalog, acts_for: ActFor, operation: _SetOperation) -> None:
    """Update the usage of the resource that an operation has set, unless the operation failed."""
    # An admin has no quota and takes nothing over.
    writer = _CURRENT_OWNER if acts_for.quota is None else acts_for.name

    # A resource was written by this log entry if it has the catalog's revision.
    match operation:
        case OnService(instance=Instance() as instance):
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
        share = share_of_node(catalog, owner, name)
    else:
        checks = [state.check for state in catalog.checks.own(resource)]
        instance = catalog.services.record(resource).instance
        share = charge_of_instance(owner, instance, checks)[resource]
    catalog.owners.put(resource, share)


def release_removed_keys(catalog: Catalog, keys: Iterable[str]) -> None:
    """Release the quota of those changed keys that no longer exist."""
    for key in keys:
        if catalog.keys.find(key) is None:
            catalog.owners.release((KEY, key))
