"""The table of resource owners and their quota usage."""

import msgspec

from waypost._protocol.commands import Refused
from waypost._protocol.identities import Quota
from waypost.errors import Rejected

Thing = tuple[str, str]
"""A service and the id of an instance, or a kind (key, session or lock session) and an id."""


class Share(msgspec.Struct, array_like=True, gc=False):
    """What one thing takes of a quota, or all things of one identity."""

    owner: str
    instances: int = 0
    checks: int = 0
    bytes: int = 0

    def add(self, other: "Share", sign: int = 1) -> None:
        self.instances += sign * other.instances
        self.checks += sign * other.checks
        self.bytes += sign * other.bytes


class OwnerTable:
    """The owner of everything that was written with a token."""

    __slots__ = ("_things", "owned", "totals")

    def __init__(self) -> None:
        self.owned: dict[Thing, Share] = {}
        """These shares are replaced and never changed, because a snapshot may be reading them."""
        self.totals: dict[str, Share] = {}
        self._things: dict[str, dict[Thing, None]] = {}
        """What each identity owns, in the order of ``owned``."""

    def total_of(self, name: str) -> Share:
        return self.totals.get(name) or Share(name)

    def put(self, thing: Thing, share: Share) -> None:
        self.release(thing)
        total = self.totals[share.owner] = self.total_of(share.owner)
        total.add(share)
        share.owner = total.owner  # one string for all of them
        self.owned[thing] = share
        self._things.setdefault(share.owner, {})[thing] = None

    def release(self, thing: Thing) -> None:
        share = self.owned.pop(thing, None)
        if share is not None:
            self.totals[share.owner].add(share, -1)
            del self._things[share.owner][thing]

    def release_all(self, name: str) -> list[Thing]:
        """Forget what an identity owns, and return it."""
        things = list(self._things.pop(name, ()))
        for thing in things:
            del self.owned[thing]
        self.totals.pop(name, None)
        return things

    def excess(self, claims: dict[Thing, Share], quota: Quota) -> Refused | None:
        """Refuse these shares of one identity if they would take it beyond a quota."""
        more = Share(next(iter(claims.values())).owner)
        for thing, share in claims.items():
            more.add(share)
            before = self.owned.get(thing)
            if before is not None and before.owner == share.owner:
                more.add(before, -1)
        total = self.total_of(more.owner)
        for what, has, wants, limit in (
            ("instances", total.instances, more.instances, quota.instances),
            ("checks", total.checks, more.checks, quota.checks),
            ("bytes", total.bytes, more.bytes, quota.bytes),
        ):
            if wants > 0 and has + wants > limit:
                return Refused(
                    Rejected.code,
                    f"{what}: {more.owner!r} has {has} and asks for {wants} more, but the limit is "
                    f"{limit}: remove some, or start the nodes with --limit {what}=N",
                )
        return None
