"""Rank the sites that have a service, and combine the splits of the sites that serve it.

A split applies only to the instances of its own site. A consumer follows one rule per name, so the
splits of several sites become instance weights if they differ.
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

_SHARED, _UNLISTED, _LAST_KNOWN, _EXCLUDED, _REJECTED, _UNCONFIRMED, _UNUSABLE, _ABSENT = range(8)
_STANDINGS: Final = {UNLISTED: _UNLISTED, EXCLUDED: _EXCLUDED, REJECTED: _REJECTED}
BEST: Final[Rank] = (_SHARED, 0)


def rank_of(records: Iterable[Record], rule: RoutingRule | None, *, is_current: bool) -> Rank:
    """Return the rank of a site's best instance. ``is_current`` is False if its link is down."""
    best: Rank = (_ABSENT, 0)
    for record in records:
        rank: Rank = (_UNUSABLE, 0)
        if is_resolvable(record):
            version = record.instance.version
            standing = _SHARED if is_intended(rule, version) else _STANDINGS[tier_of(rule, version)]
            if is_unconfirmed(record):
                standing = _UNCONFIRMED
            if is_current:
                rank = standing, record.suspect
            else:
                rank = max(standing, _LAST_KNOWN), 2

        if (best := min(best, rank)) == BEST:
            break
    return best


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
            if (offer := offers.of(record)).role != "down" or not offer.is_listed:
                exact[record.site, record.instance.id] = offer.fraction * total

    scale = HEAVIEST / (max(exact.values(), default=0.0) or 1.0)
    return {key: max(1, round(weight * scale)) if weight else 0 for key, weight in exact.items()}
