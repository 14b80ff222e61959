"""The table of resource owners and their quota usage.

The subjects of a trust rule share its quota. A subject may use no more than it leaves free for the
others (see ``tenants.fair_room``), so a single subject can take about half of the quota.
"""

from copy import copy
from typing import Final

import msgspec

from waypost._base.protocol.access.identities import Quota
from waypost._base.protocol.health_checks import CheckKey
from waypost._base.protocol.native.commands import Refused
from waypost._server.catalog.tables.copy_on_write import overlay
from waypost._server.indexes import add_count
from waypost._server.tenants import describe, fair_room, tenant_of
from waypost.errors import Rejected
from waypost.model import InstanceKey

# Identifies something that counts toward a quota: an instance by (service, instance id), and a key,
# node, session or lock session by (kind, id). Each kind starts with a NUL character, so it cannot
# be a service name.
Resource = tuple[str, str]

NODE: Final = "\0node"  # The kind of a node, whose usage includes its entry and its own checks.
KEY: Final = "\0key"
SESSION: Final = "\0session"
LOCK_SESSION: Final = "\0lock session"
OVERRIDE: Final = "\0override"
HOST_DRAIN: Final = "\0host drain"
ROUTING: Final = "\0routing"
DECLARATION: Final = "\0declaration"

# The kinds that also have a limit for the whole registry, so their use is counted per tenant.
_CAPPED: Final = frozenset((KEY, LOCK_SESSION, NODE))


def override_resource(key: InstanceKey) -> Resource:
    """Return the identifier of an instance's override. An instance id contains no slash."""
    return OVERRIDE, "/".join(key)


def host_resource(host: str, namespace: str, service: str) -> Resource:
    """Return the identifier of a host's drain. Only the service can contain a slash."""
    return HOST_DRAIN, f"{host}/{namespace}/{service}"


class Share(msgspec.Struct, array_like=True, gc=False):
    """The quota usage of one resource, or the total usage of one identity or tenant."""

    owner: str
    instances: int = 0
    checks: int = 0
    bytes: int = 0

    def change(self, before: Share, after: Share) -> None:
        """Update this total after one resource's usage has changed from ``before`` to ``after``."""
        self.instances += after.instances - before.instances
        self.checks += after.checks - before.checks
        self.bytes += after.bytes - before.bytes


# The usage of a resource that has no owner. It is compared by identity, and never modified.
_NOTHING: Final = Share("")


class OwnerTable:
    """The owner and quota usage of every resource that was written by an identity."""

    __slots__ = ("_by_kind", "_resources", "_rule_totals", "owned", "totals")

    def __init__(self) -> None:
        # The quota usage of each resource. Do not mutate the values, because a snapshot may be
        # reading them.
        self.owned: dict[Resource, Share] = {}

        self.totals: dict[str, Share] = {}  # The total usage of each identity that owns a resource.

        # The resources of each identity, in the same order as in `owned`. The values are True.
        self._resources: dict[str, dict[Resource, bool]] = {}

        # The total of each tenant that has subjects. Any other tenant is a single identity.
        self._rule_totals: dict[str, Share] = {}

        # The usage of each tenant and kind in `_CAPPED`. See `held_by_tenant`.
        self._by_kind = dict[tuple[str, str], int]()

    def overlaid(self) -> OwnerTable:
        """Return a copy-on-write view of the table for a dry run."""
        view = OwnerTable()
        view.owned = overlay(self.owned)
        view.totals = overlay(self.totals, copy)
        view._resources = overlay(self._resources, overlay)
        view._rule_totals = overlay(self._rule_totals, copy)
        view._by_kind = overlay(self._by_kind)
        return view

    def total_of(self, name: str) -> Share:
        return self.totals.get(name) or Share(name)

    def owner_of(self, resource: Resource) -> str:
        """Return the identity that owns a resource, or "" if none does."""
        return self.owned.get(resource, _NOTHING).owner

    def owner_of_check(self, key: CheckKey) -> str:
        service, instance_id, node, _ = key
        return self.owner_of((NODE, node) if node else (service, instance_id))

    def total_of_tenant(self, tenant: str) -> Share:
        return self._rule_totals.get(tenant) or self.totals.get(tenant) or _NOTHING

    def held_by_tenant(self, tenant: str, kind: str) -> int:
        """Return a tenant's bytes of keys, or its number of lock sessions or of nodes."""
        return self._by_kind.get((tenant, kind), 0)

    def owns_any(self, name: str) -> bool:
        return bool(self._resources.get(name))

    def resources_of(self, name: str) -> list[Resource]:
        return list(self._resources.get(name, ()))

    def put(self, resource: Resource, share: Share) -> None:
        owner = share.owner
        before = self.owned.get(resource, _NOTHING)
        if before is not _NOTHING and before.owner != owner:
            self.release(resource)
            before = _NOTHING

        if before is _NOTHING:
            if owner not in self.totals:
                self.totals[owner] = Share(owner)
                self._resources[owner] = {}
            self._resources[owner][resource] = True

        total = self.totals[owner]
        # Reuse one string object for the owner name in all entries, to save memory.
        share.owner = total.owner
        self.owned[resource] = share
        kind, _ = resource
        self._count(total, kind, before, share)

    def release(self, resource: Resource) -> None:
        share = self.owned.pop(resource, None)
        if share is not None:
            kind, _ = resource
            self._count(self.totals[share.owner], kind, share, _NOTHING)
            resources = self._resources[share.owner]
            del resources[resource]
            if not resources:
                del self.totals[share.owner], self._resources[share.owner]

    def _count(self, own: Share, kind: str, before: Share, after: Share) -> None:
        """Update the total of an identity and of its tenant for a change of one resource."""
        own.change(before, after)

        tenant = tenant_of(own.owner)
        if tenant != own.owner:
            total = self._rule_totals.get(tenant) or Share(tenant)
            self._rule_totals[tenant] = total
            total.change(before, after)
            if not (total.bytes or total.instances or total.checks):
                del self._rule_totals[tenant]

        if kind in _CAPPED:
            # Keys are counted in bytes, and the other kinds by their number.
            if kind == KEY:
                change = after.bytes - before.bytes
            elif before is _NOTHING:  # The resource was added.
                change = 1
            elif after is _NOTHING:  # The resource was released.
                change = -1
            else:
                change = 0
            add_count(self._by_kind, (tenant, kind), change)

    def refusal_if_over_quota(self, name: str, quota: Quota) -> Refused | None:
        """Return a refusal if an identity or its tenant already uses more than it may."""
        tenant = tenant_of(name)
        own = self.total_of(name)
        total = self.total_of_tenant(tenant)
        for field in quota.__struct_fields__:  # "instances", "checks" and "bytes"
            used = getattr(total, field)
            limit = getattr(quota, field)
            if used > limit:
                return _refusal(tenant, f"{used} {field}", field, limit)

            # A subject is over its share if it would not have had room for the last unit that it
            # uses. Test this with that unit moved from its usage back to the free amount.
            if tenant != name:
                own_used = getattr(own, field)
                room_before_last_unit = fair_room(free=limit - used + 1, held=own_used - 1)
                if room_before_last_unit == 0:
                    return _refusal(name, f"{own_used} {field}", field, limit)
        return None

    def refusal_of_charges(self, charges: dict[Resource, Share], quota: Quota) -> Refused | None:
        """Return a refusal if the usage in ``charges`` would exceed the owner's quota or share.

        All entries in ``charges`` must have the same owner.
        """
        # Sum up by how much the command increases the tenant's usage.
        owner = ""
        instances = 0
        checks = 0
        size = 0
        for resource, share in charges.items():
            owner = share.owner
            instances += share.instances
            checks += share.checks
            size += share.bytes
            before = self.owned.get(resource)
            if before is not None and tenant_of(before.owner) == tenant_of(owner):
                instances -= before.instances
                checks -= before.checks
                size -= before.bytes

        refused = None
        if instances > 0:
            refused = self._refusal_of_increase(owner, "instances", instances, quota.instances)
        if refused is None and checks > 0:
            refused = self._refusal_of_increase(owner, "checks", checks, quota.checks)
        if refused is None and size > 0:
            refused = self._refusal_of_increase(owner, "bytes", size, quota.bytes)
        return refused

    def _refusal_of_increase(
        self, owner: str, field: str, requested: int, limit: int
    ) -> Refused | None:
        """Return a refusal unless an identity has room for more of one field of its quota."""
        tenant = tenant_of(owner)
        own = getattr(self.totals.get(owner, _NOTHING), field)
        used = own if tenant == owner else getattr(self.total_of_tenant(tenant), field)
        if used + requested > limit:
            return _refusal(tenant, f"{used} {field} and requested {requested} more", field, limit)
        if tenant != owner and requested > fair_room(free=limit - used, held=own):
            return _refusal(owner, f"{own} {field} and requested {requested} more", field, limit)
        return None


def _refusal(name: str, usage: str, field: str, limit: int) -> Refused:
    """Build the refusal for a tenant beyond its quota, or for a subject beyond its share."""
    tenant = tenant_of(name)
    reason = f"the limit is {limit}"
    if tenant != name:
        reason = f"that exceeds its share of the {limit} that {describe(tenant)} may have"
    return Refused(
        Rejected.code,
        f"{describe(name, 'The')} has {usage}, but {reason}. Remove some, or start the nodes "
        f"with --limit {field}=N.",
    )
