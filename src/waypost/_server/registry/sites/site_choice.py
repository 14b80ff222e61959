"""Rank the sites that have a service, and combine the splits of the sites that serve it.

A split applies only to the instances of its own site. A consumer follows one rule per name, so the
splits of several sites become instance weights if they differ.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from waypost._protocol.routing import RoutingRule
from waypost._server.registry.reads.split_weights import HEAVIEST
from waypost.model import InstanceId, Record, is_resolvable, resolvable

Rank = tuple[int, int]
"""The standing of an instance's version, and the instance's health. Lower is better."""
Weights = Mapping[tuple[str, InstanceId], int]
"""The weights that replace those of instances, by site ("" for the local site) and id."""

_SHARED, _UNLISTED, _LAST_KNOWN, _ROLLED_BACK, _UNUSABLE, _ABSENT = range(6)
BEST: Final[Rank] = (_SHARED, 0)


def rank_of(records: Iterable[Record], rule: RoutingRule | None, *, is_current: bool) -> Rank:
    """Return the rank of a site's best instance. ``is_current`` is False if its link is down."""
    best: Rank = (_ABSENT, 0)
    for record in records:
        rank: Rank = (_UNUSABLE, 0)
        if is_resolvable(record):
            standing = _standing(rule, record.instance.version)
            if is_current:
                rank = standing, record.suspect
            else:
                rank = max(standing, _LAST_KNOWN), 2
        if (best := min(best, rank)) == BEST:
            break
    return best


def is_same_split(a: RoutingRule | None, b: RoutingRule | None) -> bool:
    """Return True if two rules send the same calls to each version."""
    if a is None or b is None:
        return a is b
    return (a.shares, a.allows_pinning) == (b.shares, b.allows_pinning) and all(
        _standing(a, version) == _standing(b, version) for version in a.shares
    )


def weights_across(sites: Iterable[tuple[Sequence[Record], RoutingRule | None]]) -> Weights:
    """Return the weights with which the usable instances of each site follow that site's rule."""
    exact: dict[tuple[str, InstanceId], float] = {}
    for records, rule in sites:
        usable = list(filter(is_resolvable, records))
        factors = _factors(usable, rule)
        for record in usable:
            factor = factors.get(record.instance.version, 0.0)
            exact[record.site, record.instance.id] = factor * _weight(record)
    scale = HEAVIEST / (max(exact.values(), default=0.0) or 1.0)
    return {key: max(1, round(weight * scale)) if weight else 0 for key, weight in exact.items()}


def _factors(usable: Sequence[Record], rule: RoutingRule | None) -> dict[str, float]:
    """Return the factors for each version's weights, which preserve the sum of those in use."""
    by_version = defaultdict[str, list[Record]](list)
    for record in usable:
        by_version[record.instance.version].append(record)
    best = min((_standing(rule, version) for version in by_version), default=_SHARED)
    totals = {
        version: sum(map(_weight, resolvable(records)))
        for version, records in by_version.items()
        if _standing(rule, version) == best
    }
    if rule is None or best != _SHARED:
        return dict.fromkeys(totals, 1.0)
    total = sum(totals.values())
    return {each: share * total / totals[each] for each, share in rule.shares_among(totals).items()}


def _weight(record: Record) -> float:
    return record.instance.weight or 1.0


def _standing(rule: RoutingRule | None, version: str) -> int:
    if rule is None or rule.shares.get(version):
        return _SHARED
    rollout = rule.rollout
    has_failed = rollout and rollout.state in ("rolled_back", "aborted")
    return _ROLLED_BACK if rollout and has_failed and rollout.version == version else _UNLISTED
