"""Decides which instances of a service get calls. ``offers`` then divides the calls among them.

An instance is *usable* if its health allows calls. The usable instances with the best *rank* get
the calls. Ranks are compared by three criteria, in this order:

1. Confirmed instances come first. An instance is *unconfirmed* if the registry knows it only from a
   restored backup, and has not heard from it since.
2. The *tier* of the instance's version, which the service's routing rule gives it:

   - The versions with a share of the calls, under a split or while one of them is a canary.
   - The versions that no split lists. Usually these are all versions.
   - The versions that a split lists with a share of 0.
   - The rejected versions.

3. Healthy instances come before *suspect* ones, with which the registry has lost contact.

There is one exception to the last criterion. A suspect instance may still work, so a version with a
share keeps it unless a healthy instance can take over. For example, under a split between v1 and
v2, the suspect instances of v2 get calls if v2 has no healthy one, however healthy v1 is.
"""

from typing import Final

import msgspec

from waypost._protocol.routing.preference import REJECTED, SHARED, tier_of
from waypost._protocol.routing.rules import RoutingRule

# The values of an instance's ``contact``: how recently the registry has heard from it.
HEALTHY: Final = 0
SUSPECT: Final = 1
UNCONFIRMED: Final = 2


class _Rank(msgspec.Struct, frozen=True, order=True, gc=False):
    """An instance's place in the order. The fields compare in turn, and lower is better."""

    is_unconfirmed: bool
    tier: int
    is_suspect: bool


_WORST_RANK: Final = _Rank(is_unconfirmed=True, tier=REJECTED, is_suspect=True)


class Ranking:
    """The best ranks among the instances of one service. ``add`` all of them before asking."""

    def __init__(self, rule: RoutingRule | None) -> None:
        self._rule = rule
        self._has_usable = False
        self._best_rank = _WORST_RANK
        """The best rank of a usable instance."""
        self._best_undrained_tier = REJECTED
        """The best tier of an instance that is not draining, whether it is usable or not."""
        self._healthy_versions: set[str] = set()
        """The versions that have a usable instance that is not suspect."""
        self._has_canary_fallback = False
        """Whether a canary runs, and one of ``_healthy_versions`` is an accepted version."""

    def add(self, version: str, contact: int, *, is_usable: bool, is_drained: bool) -> None:
        """Take an instance into account."""
        rule = self._rule
        tier = tier_of(rule, version)
        if not is_drained:
            self._best_undrained_tier = min(self._best_undrained_tier, tier)
        if not is_usable:
            return

        self._has_usable = True
        rank = _Rank(
            is_unconfirmed=contact == UNCONFIRMED, tier=tier, is_suspect=contact != HEALTHY
        )
        self._best_rank = min(self._best_rank, rank)

        if contact == HEALTHY:
            self._healthy_versions.add(version)
            if rule is not None and rule.canary and rule.accepts(version):
                self._has_canary_fallback = True

    def serves(self, version: str, contact: int) -> bool:
        """Return True if the usable instances with this version and contact get calls."""
        tier = tier_of(self._rule, version)
        is_suspect = contact != HEALTHY

        # A healthy instance can take over a share if it has the same version. While a canary runs,
        # it may also have any accepted version.
        can_be_replaced = version in self._healthy_versions or self._has_canary_fallback
        if tier == SHARED and not can_be_replaced:
            is_suspect = False  # The version keeps its share, so rank its instances as healthy.

        rank = _Rank(is_unconfirmed=contact == UNCONFIRMED, tier=tier, is_suspect=is_suspect)
        return rank <= self._best_rank

    def is_in_use(self, version: str) -> bool:
        """Return True if a version's tier is at least as good as the tier that gets the calls.

        Without a usable instance, the best tier that is not entirely draining takes that place.
        """
        tier_in_use = self._best_rank.tier if self._has_usable else self._best_undrained_tier
        return tier_of(self._rule, version) <= tier_in_use
