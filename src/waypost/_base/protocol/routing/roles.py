"""Keeps the roles of a service's instances current for the watches of nodes and clients.

The role of a resolvable instance follows from its version and its ``contact``. Instances are
therefore grouped by these two values. The roles of the groups change only if the routing rule or
the set of groups does, so any other change takes constant time.
"""

from collections.abc import Collection, Generator
from functools import lru_cache
from typing import Final

from waypost._base.protocol.routing.offers import Candidate, Offers, candidate_of
from waypost._base.protocol.routing.rules import RoutingRule
from waypost.model import InstanceId, Record, Role


@lru_cache
def _group(version: str, contact: int) -> Candidate:
    """Return the candidate that represents a group. The cache saves an object per instance."""
    return Candidate(version, "passing", contact, 1.0)


# The decision for every service without a rule or a suspect. Sharing it saves memory.
_DEFAULT_OFFERS: Final = Offers(None)
_DEFAULT_OFFERS.add([_group(version="", contact=0)])  # One healthy instance


class Roles:
    """The roles of one service's instances, as of the last completed ``decide``."""

    __slots__ = ("_group_of", "_have_groups_changed", "_offers", "groups", "rule")

    def __init__(self) -> None:
        self.rule: RoutingRule | None = None
        self.groups: dict[Candidate, int] = {}  # The number of instances in each group.
        self._group_of: dict[InstanceId, Candidate] = {}
        self._have_groups_changed = False
        self._offers: Offers = _DEFAULT_OFFERS

    def put(self, instance_id: InstanceId, record: Record | None) -> None:
        """Add or replace an instance, or remove it if ``record`` is None."""
        old_group = self._group_of.pop(instance_id, None)
        candidate = None if record is None else candidate_of(record)
        if candidate is not None and candidate.is_resolvable:
            group = _group(candidate.version, candidate.contact)
            self._group_of[instance_id] = group
            if group not in self.groups:
                self._have_groups_changed = True
            self.groups[group] = self.groups.get(group, 0) + 1

        if old_group is not None:
            self.groups[old_group] -= 1
            if not self.groups[old_group]:
                del self.groups[old_group]
                self._have_groups_changed = True

    def decide(self, rule: RoutingRule | None) -> Generator[Candidate | None]:
        """Update the roles, and yield each group whose role changes.

        This can take long, because every instance may have its own version. The generator therefore
        also yields None between its steps, so that the caller can pause there.
        """
        if rule is self.rule and not self._have_groups_changed:
            return

        offers = _DEFAULT_OFFERS
        if rule is not None or any(group.is_suspect for group in self.groups):
            offers = Offers(rule)
            for group in self.groups:
                offers.add([group])
                yield None

        if offers is not self._offers:
            for group in self.groups:
                has_new_role = offers.role_of(group) != self._offers.role_of(group)
                yield group if has_new_role else None

        self.rule = rule
        self._offers = offers
        self._have_groups_changed = False

    def of(self, record: Record) -> Role:
        return self._offers.role_of(candidate_of(record))

    def members(self, groups: Collection[Candidate]) -> list[InstanceId]:
        """Return the instances in some groups, beginning with the serving ones.

        A consumer that applies a rollback in this order always has an instance to call.
        """
        if not groups:
            return []
        is_spare = {group: self._offers.role_of(group) == "spare" for group in groups}
        members = [
            instance_id for instance_id, group in self._group_of.items() if group in is_spare
        ]
        # False sorts before True, so the serving instances come first.
        return sorted(members, key=lambda instance_id: is_spare[self._group_of[instance_id]])
