"""The order in which every consumer and API prefers the instances of a service.

1. The healthy instances of the version that the shares have chosen. Versions have shares under a
   split, and while one of them is a canary. Beside a canary, the accepted versions count as one.
2. The suspect instances of that version, which may only have lost the registry. In the Python
   client, they include the expired instances, and exclude those that do not respond.
3. The other versions with a share.
4. The versions that no split lists.
5. The versions that a split lists with a share of 0.
6. The rejected versions, unless a split gives them a share.
7. The unconfirmed instances of a restored registry, which keep this order among themselves.

In steps 4 to 6, healthy instances precede suspect ones too. Usually all versions are unlisted, so
suspect instances are used only if the whole service has no healthy instance.

A usable instance is a *spare* while a version in a better tier is usable. Lookups show a spare as
unusable, because many clients know neither splits nor weights.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from waypost._protocol.routing import RoutingRule
from waypost._protocol.unconfirmed import is_unconfirmed
from waypost.model import Record, is_resolvable

SHARED: Final = 0
UNLISTED: Final = 1
EXCLUDED: Final = 2
REJECTED: Final = 3
WHY_SPARE: Final = "its version was rejected, or has no share of the split"

Claim = tuple[str, bool, bool]
"""An instance's version, whether the instance is suspect, and whether it is unconfirmed."""


def claim_of(record: Record) -> Claim:
    """Return the properties that decide an instance's place in the order."""
    return record.instance.version, record.suspect, is_unconfirmed(record)


def tier_of(rule: RoutingRule | None, version: str) -> int:
    """Return a version's place in the order. A lower tier is better."""
    if rule is None:
        return UNLISTED
    if rule.shares.get(version):
        return SHARED
    if version in rule.rejected:
        return REJECTED
    if rule.canary:
        return SHARED
    return EXCLUDED if version in rule.shares else UNLISTED


def is_intended(rule: RoutingRule | None, version: str) -> bool:
    """Return True if a version is meant to receive calls, and is not only a fallback."""
    return tier_of(rule, version) == (SHARED if rule and (rule.shares or rule.canary) else UNLISTED)


def tiers_of(rule: RoutingRule | None, versions: Iterable[str]) -> list[list[str]]:
    """Group versions by tier, beginning with the best. No group is empty."""
    tiers: dict[int, list[str]] = {}
    for version in dict.fromkeys(versions):
        tiers.setdefault(tier_of(rule, version), []).append(version)
    return [tiers[tier] for tier in sorted(tiers)]


class Preference:
    """Decides which instances of one service are used, once all instances were added."""

    __slots__ = ("_best", "_healthy", "_rule")

    def __init__(self, rule: RoutingRule | None, records: Iterable[Record] = ()) -> None:
        self._rule = rule
        self._healthy: set[str | None] = set()
        """The groups that have a healthy instance."""
        self._best = True, REJECTED, True
        """Whether the best instance is unconfirmed, its tier, and whether it is suspect."""
        for record in records:
            self.add(record)

    def add(self, record: Record) -> None:
        """Take an instance into account, unless its health or its weight rules it out."""
        if is_resolvable(record):
            self.add_claim(claim_of(record))

    def add_claim(self, claim: Claim) -> None:
        """Take a usable instance into account."""
        version, is_suspect, is_restored = claim
        if (group := self._group_of(version)) not in self._healthy:
            self._best = min(self._best, (is_restored, tier_of(self._rule, version), is_suspect))
            if not is_suspect:
                self._healthy.add(group)

    def _group_of(self, version: str) -> str | None:
        """Return the version, or None for the accepted versions beside a canary."""
        rule = self._rule
        return None if rule is not None and rule.canary and rule.accepts(version) else version

    def uses(self, claim: Claim) -> bool:
        """Return True if a usable instance is not suspect, or if no instance precedes it."""
        version, is_suspect, is_restored = claim
        if not is_suspect:
            return True
        tier = tier_of(self._rule, version)
        if tier == SHARED:
            return self._group_of(version) not in self._healthy and is_restored <= self._best[0]
        return (is_restored, tier, True) <= self._best

    def is_resolvable(self, record: Record) -> bool:
        """Return True if an instance is healthy, or is a suspect instance that is used."""
        return is_resolvable(record) and (not record.suspect or self.uses(claim_of(record)))

    def prefers(self, version: str) -> bool:
        """Return True if a version is in the best tier that has a usable instance."""
        return tier_of(self._rule, version) == self._best[1]

    def gets_calls(self, record: Record) -> bool:
        """Return True if an instance is resolvable, and is not a spare."""
        return self.prefers(record.instance.version) and self.is_resolvable(record)

    def is_spare(self, record: Record) -> bool:
        """Return True if only its version's tier keeps calls from an instance."""
        return self.is_resolvable(record) and not self.prefers(record.instance.version)


def without_unused_suspects(records: list[Record], rule: RoutingRule | None) -> list[Record]:
    """Return the records without the suspect ones that others precede, regardless of health."""
    if not any(record.suspect for record in records):
        return records
    preference = Preference(rule)
    for record in records:
        preference.add_claim(claim_of(record))
    return [record for record in records if preference.uses(claim_of(record))]


def resolvable(records: Iterable[Record], rule: RoutingRule | None) -> list[Record]:
    """Return the healthy instances of all versions, and the suspect instances that are used."""
    return without_unused_suspects(list(filter(is_resolvable, records)), rule)


def called(records: Iterable[Record], rule: RoutingRule | None) -> list[Record]:
    """Return the resolvable instances without the spares."""
    records = resolvable(records, rule)
    return records if rule is None else list(filter(Preference(rule, records).gets_calls, records))


def shares_among(rule: RoutingRule, instances: Mapping[str, int]) -> dict[str, float]:
    """Return each version's fraction of the calls under a split or beside a canary.

    Args:
        rule: The service's rule.
        instances: The number of usable instances of each version that has any.

    Returns:
        The fractions by version. If the result is empty, the calls follow the instances in the
        best tier.
    """
    if (canary := rule.canary) is None:
        return _scaled({v: n for v, n in rule.shares.items() if n and v in instances}, 1)
    shares = _scaled({v: n for v, n in instances.items() if v not in rule.rejected}, 1)
    assert rule.rollout is not None
    limit = rule.rollout.limit / 100
    if len(shares) == 1 or shares.get(canary, 0) <= limit:
        return shares
    del shares[canary]
    return _scaled(shares, 1 - limit) | {canary: limit}


def _scaled(values: Mapping[str, float], total: float) -> dict[str, float]:
    current = sum(values.values())
    return {version: total * value / current for version, value in values.items()}
