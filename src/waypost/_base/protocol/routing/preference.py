"""The tiers and the shares that a routing rule gives to the versions of a service.

Calls go to the lowest tier that has a resolvable instance. ``offers`` combines the tiers with the
health of the instances, and the balancer uses them for retries.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from waypost._base.protocol.routing.rules import RoutingRule

# The versions with a share in a split. While a canary runs, all that are not rejected.
SHARED: Final = 0
UNLISTED: Final = 1  # The versions that no split lists. Without a rule, these are all versions.
EXCLUDED: Final = 2  # The versions that a split lists with a share of 0.
REJECTED: Final = 3  # The versions that a rollout has rejected.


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
    has_shares = rule is not None and bool(rule.shares or rule.canary)
    intended_tier = SHARED if has_shares else UNLISTED
    return tier_of(rule, version) == intended_tier


def tiers_of(rule: RoutingRule | None, versions: Iterable[str]) -> list[list[str]]:
    """Group versions by tier, beginning with the best. No group is empty."""
    tiers: dict[int, list[str]] = {}
    for version in dict.fromkeys(versions):
        tiers.setdefault(tier_of(rule, version), []).append(version)
    return [tiers[tier] for tier in sorted(tiers)]


def shares_among(rule: RoutingRule, instances: Mapping[str, int]) -> dict[str, float]:
    """Return each version's fraction of the calls under a split, or while a canary runs.

    ``instances`` has the number of resolvable instances of each version that has any. If the result
    is empty, the versions in the best tier get calls in proportion to those numbers.
    """
    canary = rule.canary
    if canary is None:
        running = {
            version: share
            for version, share in rule.shares.items()
            if share and version in instances
        }
        return _scaled(running, total=1)

    # Shares are proportional to the numbers of instances, but the canary stays within its limit.
    counts = {
        version: count for version, count in instances.items() if version not in rule.rejected
    }
    shares = _scaled(counts, total=1)
    assert rule.rollout is not None
    limit = rule.rollout.limit / 100
    if len(shares) == 1 or shares.get(canary, 0) <= limit:
        return shares
    del shares[canary]
    return _scaled(shares, total=1 - limit) | {canary: limit}


def _scaled(values: Mapping[str, float], total: float) -> dict[str, float]:
    """Scale values so that they add up to ``total``."""
    current = sum(values.values())
    return {version: total * value / current for version, value in values.items()}
