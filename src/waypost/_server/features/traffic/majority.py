"""Caps the influence of an identity whose reports contradict those of all other identities.

Volume alone proves nothing, because a gateway may make nearly all calls to a service. Identities
therefore vote, whatever their volume. An identity is *outvoted* if its share of failed, slow or
fast attempts is the highest or the lowest, and differs clearly from the two nearest shares, which
agree with each other. Its attempts then weigh at most 1% of the others'.

Two identities that disagree have no majority, so both count in full.

A tenant can create any number of subjects. They therefore first vote among themselves, and then
cast one vote against the other tenants.
"""

from collections.abc import Iterator, Mapping
from math import sqrt
from statistics import median_low
from typing import Final, NamedTuple

from waypost._protocol.traffic import BUCKETS_PER_DOUBLING
from waypost._server.features.traffic.sums import Sums, total_of
from waypost._server.runtime.chunking import Steps
from waypost._server.tenants import tenant_of

CAP: Final = 0.01
"""The weight of an outvoted identity relative to the others, which is too small to set the p99."""
_VOTE_MIN: Final = 10
"""The number of attempts that an identity needs for a vote. Fewer attempts are mostly noise."""
_MARGIN: Final = 0.02
"""The difference between two shares that is normal for consumers with different requests."""
_DEVIATIONS: Final = 3
"""The number of standard deviations that is added to the margin, so that chance rarely counts."""
_FAR: Final = 2 * BUCKETS_PER_DOUBLING
"""The distance from the typical latency, a factor of four, at which an attempt is slow or fast."""


class _Vote(NamedTuple):
    share: float
    attempts: float
    identity: str


class Verdict(NamedTuple):
    """The result of comparing the identities."""

    weights: dict[str, float]
    """The weight of all attempts of each identity that was outvoted on its errors."""
    latency_weights: dict[str, float]
    """The weight of the latencies of each identity that was outvoted on its errors or latency."""
    is_disputed: bool
    """Whether an identity was outvoted, or the only two disagree on the errors."""

    def apply(self, identity: str, sums: Sums) -> Sums:
        """Return the attempts of an identity with their weights."""
        if identity not in self.latency_weights:
            return sums
        return sums.scaled(self.weights.get(identity, 1.0), self.latency_weights[identity])


AGREED: Final = Verdict({}, {}, is_disputed=False)


def compare(by_identity: Mapping[str, Sums]) -> Steps[Verdict]:
    """Compare the attempts that different identities have reported for the same period."""
    tenants: dict[str, dict[str, Sums]] = {}
    for identity, sums in by_identity.items():
        tenants.setdefault(tenant_of(identity), {})[identity] = sums
    if len(tenants) == 1:
        return (yield from _vote(by_identity))
    inner, totals = dict[str, Verdict](), dict[str, Sums]()
    for tenant, subjects in tenants.items():
        inner[tenant] = yield from _vote(subjects)
        totals[tenant] = Sums()
        for identity, sums in subjects.items():
            totals[tenant] = total_of((totals[tenant], inner[tenant].apply(identity, sums)))
            yield
    outer = yield from _vote(totals)
    weights, latency_weights = dict[str, float](), dict[str, float]()
    for tenant, subjects in tenants.items():
        for product, own, shared in (
            (weights, inner[tenant].weights, outer.weights),
            (latency_weights, inner[tenant].latency_weights, outer.latency_weights),
        ):
            for identity in subjects if tenant in shared else own:
                product[identity] = own.get(identity, 1.0) * shared.get(tenant, 1.0)
    is_disputed = any(each.is_disputed for each in (outer, *inner.values()))
    return Verdict(weights, latency_weights, is_disputed)


def _vote(by_identity: Mapping[str, Sums]) -> Steps[Verdict]:
    """Give each party one vote, and cap those that are outvoted."""
    voters = {name: sums for name, sums in by_identity.items() if sums.requests >= _VOTE_MIN}
    if len(voters) < 2:
        return AGREED
    errors = [_Vote(s.errors / s.requests, s.requests, name) for name, s in voters.items()]
    if len(voters) == 2:
        return Verdict({}, {}, _differ(*errors))
    medians: dict[str, float] = {}
    for name, sums in voters.items():
        if (median := sums.quantile_bucket(0.5)) is not None:
            medians[name] = median
        yield
    typical = round(median_low(medians.values() or [0]))
    slow, fast = list[_Vote](), list[_Vote]()
    for name in medians:
        latency = voters[name].latency
        timed = sum(latency)
        slow.append(_Vote(sum(latency[typical + _FAR + 1 :]) / timed, timed, name))
        fast.append(_Vote(sum(latency[: max(0, typical - _FAR)]) / timed, timed, name))
        yield
    on_errors = set(_outvoted(errors))
    outvoted = on_errors.union(_outvoted(slow), _outvoted(fast))
    others = sum(sums.requests for name, sums in by_identity.items() if name not in outvoted)
    if not others:
        return Verdict({}, {}, is_disputed=True)
    caps = {name: min(1.0, CAP * others / voters[name].requests) for name in outvoted}
    return Verdict({name: caps[name] for name in on_errors}, caps, bool(outvoted))


def _outvoted(votes: list[_Vote]) -> Iterator[str]:
    if len(votes) >= 3:
        votes.sort()
        for extreme, nearest, following in (votes[:3], votes[:-4:-1]):
            is_alone = _differ(extreme, nearest) and _differ(extreme, following)
            if is_alone and not _differ(nearest, following):
                yield extreme.identity


def _differ(a: _Vote, b: _Vote) -> bool:
    """Return True if two shares differ by more than the margin and chance can explain."""
    pooled = (a.share * a.attempts + b.share * b.attempts) / (a.attempts + b.attempts)
    variance = max(0.0, pooled * (1 - pooled)) * (1 / a.attempts + 1 / b.attempts)
    return abs(a.share - b.share) > _MARGIN + _DEVIATIONS * sqrt(variance)
