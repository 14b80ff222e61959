"""Convert a service's split to instance weights, for the clients that only know weights.

Each version's share is divided among its usable instances in proportion to their own weights. An
API passes only the instances that its response offers, so a response that is filtered by tag or
health follows the split among the versions that remain.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Final

from waypost._protocol.preference import shares_among, tiers_of
from waypost._protocol.routing import RoutingRule
from waypost._server.runtime.chunking import Steps

HEAVIEST: Final = 255
"""The integer weight of the instance that receives the most calls.

HAProxy rejects a weight above 256 in a generated configuration, and reduces SRV weights to 256
levels.
"""
EXACT_TOTAL: Final = 10**9
"""The sum of the weights for clients that accept large ones, which keeps a small share exact."""

Candidate = tuple[str, float]
"""An instance's version and its own weight, which is 0 if the instance must not receive calls."""


def fractions_of(rule: RoutingRule, candidates: Sequence[Candidate]) -> Steps[list[float] | None]:
    """Return each instance's fraction of the calls, or None if the rule must be ignored.

    If no version with a share has a usable instance, the instances of the next tier receive all
    calls. The rule is ignored if that excludes no instance.
    """
    totals, counts = defaultdict[str, float](float), Counter[str]()
    for version, weight in candidates:
        if weight:
            totals[version] += weight
            counts[version] += 1
        yield
    shares = shares_among(rule, counts)
    if not shares:
        if len(tiers := tiers_of(rule, totals)) < 2:
            return None
        total = sum(totals[version] for version in tiers[0])
        shares = {version: totals[version] / total for version in tiers[0]}
    fractions: list[float] = []
    for version, weight in candidates:
        fractions.append(shares[version] * weight / totals[version] if version in shares else 0.0)
        yield
    return fractions


def weights_of(rule: RoutingRule, candidates: Sequence[Candidate]) -> Steps[list[int] | None]:
    """Return each instance's weight from 0 to ``HEAVIEST``, or None if the rule must be ignored.

    The rounding error of one instance is carried to the next instance of its version, so the sum
    of a version is off by at most 1. A version with a small share and many instances therefore has
    instances with a weight of 0, but its sum is at least 1.
    """
    fractions = yield from fractions_of(rule, candidates)
    if fractions is None:
        return None
    scale = HEAVIEST / max(fractions)
    carried: dict[str, float] = {}
    weights: list[int] = []
    for (version, _), fraction in zip(candidates, fractions, strict=True):
        weight = 0
        if fraction:
            exact = fraction * scale + carried.get(version, 0.0)
            weight = min(max(round(exact), int(version not in carried)), HEAVIEST)
            carried[version] = exact - weight
        weights.append(weight)
        yield
    return weights
