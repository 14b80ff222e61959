"""Rank the sites that have a service, and combine the splits of the sites that serve it.

A site has the rank of its best instance. A *split* is the way in which a routing rule divides the
calls among the versions of a service, such as 90% for v1 and 10% for v2.

A split applies only to the instances of its own site, but a consumer follows one rule per name. If
the splits of several sites differ, they are therefore converted to weights of the instances.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from waypost._protocol.routing.offers import HEAVIEST, Offers
from waypost._protocol.routing.preference import (
    EXCLUDED,
    REJECTED,
    UNLISTED,
    is_intended,
    tier_of,
)
from waypost._protocol.routing.rules import RoutingRule
from waypost._protocol.routing.unconfirmed import is_unconfirmed
from waypost.model import InstanceId, Record, is_resolvable

Rank = tuple[int, int]
"""The standing of an instance's version, and the instance's health. Lower is better."""
Weights = Mapping[tuple[str, InstanceId], int]
"""The weights that replace those of instances, by site ("" for the local site) and id."""

# The standings, from best to worst.
_VERSION_INTENDED: Final = 0  # The rule intends the instance's version to get calls.
_VERSION_UNLISTED: Final = 1  # The rule's split does not list the version.
_LAST_KNOWN: Final = 2  # The standing would be better, but the link to the site is down.
_VERSION_EXCLUDED: Final = 3  # The split gives the version a share of 0.
_VERSION_REJECTED: Final = 4  # The rule rejects the version.
_UNCONFIRMED: Final = 5  # The instance comes from a backup, and its provider has not returned.
_UNUSABLE: Final = 6  # The instance's health allows no calls.
_ABSENT: Final = 7  # The site has no instance.
_STANDING_BY_TIER: Final = {
    UNLISTED: _VERSION_UNLISTED,
    EXCLUDED: _VERSION_EXCLUDED,
    REJECTED: _VERSION_REJECTED,
}

# The levels of health, from best to worst. The health is unknown while a site's link is down.
_HEALTHY, _SUSPECT, _UNKNOWN_HEALTH = range(3)

BEST: Final[Rank] = (_VERSION_INTENDED, _HEALTHY)


def rank_of(records: Iterable[Record], rule: RoutingRule | None, *, is_current: bool) -> Rank:
    """Return the rank of a site's best instance. ``is_current`` is False if its link is down."""
    best: Rank = (_ABSENT, _HEALTHY)
    for record in records:
        best = min(best, _rank_of_instance(record, rule, is_current=is_current))
        if best == BEST:
            break
    return best


def _rank_of_instance(record: Record, rule: RoutingRule | None, *, is_current: bool) -> Rank:
    if not is_resolvable(record):
        return _UNUSABLE, _HEALTHY

    version = record.instance.version
    if is_unconfirmed(record):
        standing = _UNCONFIRMED
    elif is_intended(rule, version):
        standing = _VERSION_INTENDED
    else:
        standing = _STANDING_BY_TIER[tier_of(rule, version)]

    if not is_current:
        return max(standing, _LAST_KNOWN), _UNKNOWN_HEALTH
    return standing, _SUSPECT if record.suspect else _HEALTHY


def is_same_split(a: RoutingRule | None, b: RoutingRule | None) -> bool:
    """Return True if two rules send the same calls to each version."""
    return (a or RoutingRule()).effect == (b or RoutingRule()).effect


def weights_across(sites: Iterable[tuple[Sequence[Record], RoutingRule | None]]) -> Weights:
    """Return the weights with which the usable instances of each site follow that site's rule."""
    exact: dict[tuple[str, InstanceId], float] = {}
    for records, rule in sites:
        offers = Offers(rule, records)
        # A site keeps the sum of its weights, so that a larger site gets more calls.
        total = sum(record.instance.weight or 1.0 for record in records if offers.serves(record))
        for record in records:
            offer = offers.of(record)
            # A failed instance that lookups still show keeps its own weight. Any other instance
            # gets its part of the calls, which is 0 unless it is serving.
            keeps_own_weight = offer.role == "down" and offer.is_listed
            if not keeps_own_weight:
                exact[record.site, record.instance.id] = offer.fraction * total

    # Scale the weights to integers, of which the largest is ``HEAVIEST``.
    heaviest = max(exact.values(), default=0.0) or 1.0
    scale = HEAVIEST / heaviest
    return {key: _rounded(weight * scale) for key, weight in exact.items()}


def _rounded(weight: float) -> int:
    """Round a weight, but never down to 0, which would exclude the instance."""
    return max(1, round(weight)) if weight else 0
