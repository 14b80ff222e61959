"""The order in which every consumer and API prefers the instances of a service.

1. The healthy instances of the version that the split has chosen.
2. The suspect instances of that version, which may only have lost the registry. In the Python
   client, they include the expired instances, and exclude those that do not respond.
3. The other versions with a share.
4. The versions that the split does not list.
5. The versions that the split lists with a share of 0, as it does after a rollback.

In steps 4 and 5, healthy instances precede suspect ones too. Without a split, all versions are
unlisted, so suspect instances are used only if the whole service has no healthy instance.
"""

from collections.abc import Iterable
from typing import Final

from waypost._protocol.routing import RoutingRule
from waypost.model import Record, is_resolvable

SHARED: Final = 0
UNLISTED: Final = 1
ROLLED_BACK: Final = 2


def tier_of(rule: RoutingRule | None, version: str) -> int:
    """Return a version's place in the order. A lower tier is better."""
    share = None if rule is None else rule.shares.get(version)
    return UNLISTED if share is None else SHARED if share else ROLLED_BACK


def tiers_of(rule: RoutingRule | None, versions: Iterable[str]) -> list[list[str]]:
    """Group versions by tier, beginning with the best. No group is empty."""
    tiers: dict[int, list[str]] = {}
    for version in dict.fromkeys(versions):
        tiers.setdefault(tier_of(rule, version), []).append(version)
    return [tiers[tier] for tier in sorted(tiers)]


class Preference:
    """Decides which suspect instances of one service are used, once all instances were added."""

    __slots__ = ("_best", "_healthy", "_rule")

    def __init__(self, rule: RoutingRule | None, records: Iterable[Record] = ()) -> None:
        self._rule = rule
        self._healthy: set[str] = set()
        """The versions that have a healthy instance."""
        self._best = ROLLED_BACK, True
        """The best tier with an instance, and whether all of its instances are suspect."""
        for record in records:
            self.add(record)

    def add(self, record: Record) -> None:
        """Take an instance into account, unless its health or its weight rules it out."""
        if is_resolvable(record):
            self.add_version(record.instance.version, is_suspect=record.suspect)

    def add_version(self, version: str, *, is_suspect: bool) -> None:
        """Take a usable instance of a version into account."""
        if version not in self._healthy:
            self._best = min(self._best, (tier_of(self._rule, version), is_suspect))
            if not is_suspect:
                self._healthy.add(version)

    def uses_suspects_of(self, version: str) -> bool:
        """Return True if no instance precedes the suspect instances of a version."""
        tier = tier_of(self._rule, version)
        return version not in self._healthy if tier == SHARED else (tier, True) <= self._best

    def is_resolvable(self, record: Record) -> bool:
        """Return True if an instance is healthy, or is a suspect instance that is used."""
        return is_resolvable(record) and (
            not record.suspect or self.uses_suspects_of(record.instance.version)
        )


def without_unused_suspects(records: list[Record], rule: RoutingRule | None) -> list[Record]:
    """Return the records without the suspect ones that others precede, regardless of health."""
    if not any(record.suspect for record in records):
        return records
    preference = Preference(rule)
    for record in records:
        preference.add_version(record.instance.version, is_suspect=record.suspect)
    return [
        record
        for record in records
        if not record.suspect or preference.uses_suspects_of(record.instance.version)
    ]


def resolvable(records: Iterable[Record], rule: RoutingRule | None) -> list[Record]:
    """Return the healthy instances of all versions, and the suspect instances that are used."""
    return without_unused_suspects(list(filter(is_resolvable, records)), rule)
