"""The table of resource owners and their quota usage."""

from collections import Counter
from typing import Final

import msgspec

from waypost._protocol.commands import Refused
from waypost._protocol.health_checks import CheckKey
from waypost._protocol.identities import Quota
from waypost._server.tenants import describe, fair_room, tenant_of
from waypost.errors import Rejected
from waypost.model import InstanceKey

Resource = tuple[str, str]
"""The identifier of a resource that counts toward a quota.

An instance is identified by (service, instance id). A key, node, session or lock session is
identified by (kind, id).
"""
NODE: Final = "\0node"
"""The kind of a node, whose usage includes its entry and its own checks."""
KEY: Final = "\0key"
SESSION: Final = "\0session"
LOCK_SESSION: Final = "\0lock session"
OVERRIDE: Final = "\0override"
ROUTING: Final = "\0routing"
DECLARATION: Final = "\0declaration"
_CAPPED: Final = frozenset((KEY, LOCK_SESSION, NODE))
"""The kinds whose total is limited, so that the tenants share them."""


def override_resource(key: InstanceKey) -> Resource:
    """Return the identifier of an instance's override. An instance id contains no slash."""
    return OVERRIDE, "/".join(key)


class Share(msgspec.Struct, array_like=True, gc=False):
    """The quota usage of one resource, or the total usage of one identity or tenant."""

    owner: str
    instances: int = 0
    checks: int = 0
    bytes: int = 0

    def add(self, other: "Share", sign: int = 1) -> None:
        self.instances += sign * other.instances
        self.checks += sign * other.checks
        self.bytes += sign * other.bytes


_NOTHING: Final = Share("")


class OwnerTable:
    """The owner and quota usage of every resource that was written by an identity."""

    __slots__ = ("_by_kind", "_resources", "_rule_totals", "owned", "totals")

    def __init__(self) -> None:
        self.owned: dict[Resource, Share] = {}
        """The quota usage of each resource.

        Do not mutate the values, because a snapshot may be reading them.
        """
        self.totals: dict[str, Share] = {}
        self._resources: dict[str, dict[Resource, None]] = {}
        """The resources of each identity, in the same order as in ``owned``."""
        self._rule_totals: dict[str, Share] = {}
        """The total of each tenant that has subjects. Any other tenant is a single identity."""
        self._by_kind = Counter[tuple[str, str]]()
        """The usage of each tenant and kind in ``_CAPPED``. See ``held_by_tenant``."""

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
        return self._by_kind[tenant, kind]

    def owns_any(self, name: str) -> bool:
        return bool(self._resources.get(name))

    def resources_of(self, name: str) -> list[Resource]:
        return list(self._resources.get(name, ()))

    def put(self, resource: Resource, share: Share) -> None:
        self.release(resource)
        total = self.totals[share.owner] = self.total_of(share.owner)
        total.add(share)
        # Reuse one string object for the owner name in all entries, to save memory.
        share.owner = total.owner
        self.owned[resource] = share
        self._resources.setdefault(share.owner, {})[resource] = None
        self._count_for_tenant(resource[0], share, 1)

    def release(self, resource: Resource) -> None:
        share = self.owned.pop(resource, None)
        if share is not None:
            resources = self._resources[share.owner]
            del resources[resource]
            if resources:
                self.totals[share.owner].add(share, -1)
            else:
                del self.totals[share.owner], self._resources[share.owner]
            self._count_for_tenant(resource[0], share, -1)

    def _count_for_tenant(self, kind: str, share: Share, sign: int) -> None:
        tenant = tenant_of(share.owner)
        if tenant != share.owner:
            total = self._rule_totals[tenant] = self._rule_totals.get(tenant) or Share(tenant)
            total.add(share, sign)
            if not (total.bytes or total.instances or total.checks):
                del self._rule_totals[tenant]
        if kind in _CAPPED:
            self._by_kind[tenant, kind] += sign * (share.bytes if kind == KEY else 1)
            if not self._by_kind[tenant, kind]:
                del self._by_kind[tenant, kind]

    def overrun(self, name: str, quota: Quota) -> Refused | None:
        """Return a refusal if an identity or its tenant already uses more than it may."""
        tenant = tenant_of(name)
        own, total = self.total_of(name), self.total_of_tenant(tenant)
        for what in quota.__struct_fields__:
            has, limit = getattr(total, what), getattr(quota, what)
            if has > limit:
                return _refusal(tenant, f"{has} {what}", what, limit)
            # The subject must have had room for its last unit.
            if tenant != name and not fair_room(limit - has + 1, getattr(own, what) - 1):
                return _refusal(name, f"{getattr(own, what)} {what}", what, limit)
        return None

    def excess(self, charges: dict[Resource, Share], quota: Quota) -> Refused | None:
        """Return a refusal if the usage in ``charges`` would exceed the owner's quota or share.

        All entries in ``charges`` must have the same owner.
        """
        owner, instances, checks, size = "", 0, 0, 0
        for resource, share in charges.items():
            owner, before = share.owner, self.owned.get(resource)
            if before is None or tenant_of(before.owner) != tenant_of(owner):
                before = _NOTHING
            instances += share.instances - before.instances
            checks += share.checks - before.checks
            size += share.bytes - before.bytes
        tenant = tenant_of(owner)
        total = self.total_of_tenant(tenant)
        own = None if tenant == owner else self.totals.get(owner, _NOTHING)
        for what, has, wants, limit in (
            ("instances", total.instances, instances, quota.instances),
            ("checks", total.checks, checks, quota.checks),
            ("bytes", total.bytes, size, quota.bytes),
        ):
            if wants <= 0:
                continue
            if has + wants > limit:
                return _refusal(tenant, f"{has} {what} and requested {wants} more", what, limit)
            if own is not None and wants > fair_room(limit - has, held := getattr(own, what)):
                return _refusal(owner, f"{held} {what} and requested {wants} more", what, limit)
        return None


def _refusal(party: str, usage: str, what: str, limit: int) -> Refused:
    """Build the refusal for a tenant beyond its quota, or for a subject beyond its share."""
    tenant = tenant_of(party)
    reason = f"the limit is {limit}"
    if tenant != party:
        reason = f"that exceeds its share of the {limit} that {describe(tenant)} may have"
    return Refused(
        Rejected.code,
        f"{describe(party, 'The')} has {usage}, but {reason}. Remove some, or start the nodes "
        f"with --limit {what}=N.",
    )
