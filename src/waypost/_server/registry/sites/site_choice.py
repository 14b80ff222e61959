"""Rank the sites that have a service, and combine the splits of the sites that serve it.

A split applies only to the instances of its own site. A consumer follows one rule per name, so the
splits of several sites become instance weights if they differ.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from waypost._protocol.preference import (
    EXCLUDED,
    REJECTED,
    UNLISTED,
    Preference,
    is_intended,
    shares_among,
    tier_of,
    tiers_of,
)
from waypost._protocol.routing import RoutingRule
from waypost._protocol.unconfirmed import is_unconfirmed
from waypost._server.registry.reads.split_weights import HEAVIEST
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
        preference = Preference(rule, records)
        factors = _factors(list(filter(preference.is_resolvable, records)), rule)
        for record in filter(is_resolvable, records):
            factor = factors.get(record.instance.version, 0.0) * preference.is_resolvable(record)
            exact[record.site, record.instance.id] = factor * _weight(record)
    scale = HEAVIEST / (max(exact.values(), default=0.0) or 1.0)
    return {key: max(1, round(weight * scale)) if weight else 0 for key, weight in exact.items()}


def _factors(used: Sequence[Record], rule: RoutingRule | None) -> dict[str, float]:
    """Return the factor for the weights of each version in use. The factors preserve their sum."""
    totals = defaultdict[str, float](float)
    for record in used:
        totals[record.instance.version] += _weight(record)
    counts = Counter(record.instance.version for record in used)
    if rule is None or not (shares := shares_among(rule, counts)):
        return dict.fromkeys(tiers_of(rule, totals)[0] if totals else (), 1.0)
    total = sum(totals[version] for version in shares)
    return {version: share * total / totals[version] for version, share in shares.items()}


def _weight(record: Record) -> float:
    return record.instance.weight or 1.0
