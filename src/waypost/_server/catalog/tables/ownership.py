"""The table of resource owners and their quota usage."""

from typing import Final

import msgspec

from waypost._protocol.commands import Refused
from waypost._protocol.identities import Quota
from waypost.errors import Rejected
from waypost.model import InstanceKey

Resource = tuple[str, str]
"""The identifier of a resource that counts toward a quota.

An instance is identified by (service, instance id). A key, node, session or lock session is
identified by (kind, id).
"""
NODE: Final = "\0node"
"""The kind of a node, whose usage includes its entry and its own checks."""
OVERRIDE: Final = "\0override"
ROUTING: Final = "\0routing"


def override_resource(key: InstanceKey) -> Resource:
    """Return the identifier of an instance's override. An instance id contains no slash."""
    return OVERRIDE, "/".join(key)


class Share(msgspec.Struct, array_like=True, gc=False):
    """The quota usage of one resource, or the total usage of one identity."""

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

    __slots__ = ("_resources", "owned", "totals")

    def __init__(self) -> None:
        self.owned: dict[Resource, Share] = {}
        """The quota usage of each resource.

        Do not mutate the values, because a snapshot may be reading them.
        """
        self.totals: dict[str, Share] = {}
        self._resources: dict[str, dict[Resource, None]] = {}
        """The resources of each identity, in the same order as in ``owned``."""

    def total_of(self, name: str) -> Share:
        return self.totals.get(name) or Share(name)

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

    def release(self, resource: Resource) -> None:
        share = self.owned.pop(resource, None)
        if share is not None:
            self.totals[share.owner].add(share, -1)
            del self._resources[share.owner][resource]

    def release_all(self, name: str) -> list[Resource]:
        """Remove all of an identity's resources from the table, and return their keys."""
        resources = list(self._resources.pop(name, ()))
        for resource in resources:
            del self.owned[resource]
        self.totals.pop(name, None)
        return resources

    def overrun(self, name: str, quota: Quota) -> Refused | None:
        """Return a refusal if an identity already uses more than its quota."""
        total = self.total_of(name)
        for what in quota.__struct_fields__:
            if (has := getattr(total, what)) > (limit := getattr(quota, what)):
                return Refused(
                    Rejected.code,
                    f"The identity {name!r} has {has} {what}, but the limit is {limit}. Remove "
                    f"some, or start the nodes with --limit {what}=N.",
                )
        return None

    def excess(self, charges: dict[Resource, Share], quota: Quota) -> Refused | None:
        """Return a refusal if the usage in ``charges`` would exceed the owner's quota.

        All entries in ``charges`` must have the same owner.
        """
        owner, instances, checks, size = "", 0, 0, 0
        for resource, share in charges.items():
            owner, before = share.owner, self.owned.get(resource)
            if before is None or before.owner != owner:
                before = _NOTHING
            instances += share.instances - before.instances
            checks += share.checks - before.checks
            size += share.bytes - before.bytes
        total = self.total_of(owner)
        for what, has, wants, limit in (
            ("instances", total.instances, instances, quota.instances),
            ("checks", total.checks, checks, quota.checks),
            ("bytes", total.bytes, size, quota.bytes),
        ):
            if wants > 0 and has + wants > limit:
                return Refused(
                    Rejected.code,
                    f"The identity {owner!r} has {has} {what} and requested {wants} more, "
                    f"but the limit is {limit}. Remove some, or start the nodes with --limit "
                    f"{what}=N.",
                )
        return None
