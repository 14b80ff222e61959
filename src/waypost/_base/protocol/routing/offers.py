"""Decides which instances of a service get calls, and how many. The APIs only encode the result.

Each instance gets an ``Offer`` with its role and weight. Among the resolvable instances, which
include the suspect ones, those with the best rank get the calls. Ranks are compared in this order:

1. Confirmed instances come before those that the registry knows only from a restored backup.
2. The tier of the instance's version (see ``preference``).
3. Healthy instances come before suspect ones.

There is one exception to the last criterion. A suspect instance may still work, so a version with a
share keeps it unless a healthy instance can take over. For example, under a split between v1 and
v2, the suspect instances of v2 get calls if v2 has no healthy one, however healthy v1 is.

An instance's weight comes from ``effective_weight``. For clients that know only weights, the
*equivalent weight* combines it with the version's share. For example, if v1 and v2 have the shares
75% and 25% and one instance each, the equivalent weights are 255 and 85.

A lookup that selects instances by tag, version, zone or id decides among the selected ones. A
health filter applies afterwards, because it must not move calls to a version that should get none.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property
from typing import Final

import msgspec

from waypost._base.protocol.routing.preference import REJECTED, SHARED, shares_among, tier_of
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._base.protocol.routing.unconfirmed import is_unconfirmed
from waypost._base.protocol.routing.weights import effective_weight
from waypost.model import Health, Record, Role, is_drained, is_resolvable

# The values of an instance's ``contact``: how recently the registry has heard from it.
HEALTHY: Final = 0
SUSPECT: Final = 1
UNCONFIRMED: Final = 2

# The equivalent weight of the instance that receives the most calls. HAProxy rejects a weight above
# 256 in a generated configuration, and reduces SRV weights to 256 levels.
HEAVIEST: Final = 255

# The sum of the weights for clients that accept large ones, which keeps a small share exact.
_EXACT_TOTAL: Final = 10**9


class _Rank(msgspec.Struct, frozen=True, order=True, gc=False):
    """An instance's place in the order. The fields compare in turn, and lower is better."""

    is_unconfirmed: bool
    tier: int
    is_suspect: bool


_WORST_RANK: Final = _Rank(is_unconfirmed=True, tier=REJECTED, is_suspect=True)


class _Ranking:
    """The best ranks among the instances of one service. ``add`` all of them before asking."""

    def __init__(self, rule: RoutingRule | None) -> None:
        self._rule = rule
        self._has_resolvable = False
        self._best_rank = _WORST_RANK
        # The best tier of an instance that is not draining, whether it is resolvable or not.
        self._best_undrained_tier = REJECTED
        # The versions that have a resolvable instance that is not suspect.
        self._healthy_versions: set[str] = set()
        # Whether a canary runs, and one of `_healthy_versions` is an accepted version.
        self._has_canary_fallback = False

    def add(self, version: str, contact: int, *, is_resolvable: bool, is_drained: bool) -> None:
        rule = self._rule
        tier = tier_of(rule, version)
        if not is_drained:
            self._best_undrained_tier = min(self._best_undrained_tier, tier)
        if not is_resolvable:
            return

        self._has_resolvable = True
        rank = _Rank(
            is_unconfirmed=contact == UNCONFIRMED, tier=tier, is_suspect=contact != HEALTHY
        )
        self._best_rank = min(self._best_rank, rank)

        if contact == HEALTHY:
            self._healthy_versions.add(version)
            if rule is not None and rule.canary and rule.accepts(version):
                self._has_canary_fallback = True

    def serves(self, version: str, contact: int) -> bool:
        """Return True if the resolvable instances with this version and contact get calls."""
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

        Without a resolvable instance, the best tier that is not entirely draining takes that place.
        """
        tier_in_use = self._best_rank.tier if self._has_resolvable else self._best_undrained_tier
        return tier_of(self._rule, version) <= tier_in_use


class Candidate(msgspec.Struct, frozen=True, cache_hash=True, gc=False):
    """The properties of an instance that decide its offer. Unlike a record, it is always small."""

    version: str
    health: Health

    # The contact is `HEALTHY`, or else `SUSPECT` or `UNCONFIRMED` if the registry has no contact
    # with the instance.
    contact: int

    weight: float
    is_resolvable: bool = True
    is_drained: bool = False
    # Whether a suspect instance has a silent health check, which Consul shows as failed.
    fails_check: bool = False

    @property
    def is_suspect(self) -> bool:
        return self.contact != HEALTHY


def candidate_of(record: Record) -> Candidate:
    instance = record.instance
    contact = HEALTHY
    if record.suspect:
        contact = UNCONFIRMED if is_unconfirmed(record) else SUSPECT
    fails_check = record.silence is not None and record.silence.is_of_checks

    return Candidate(
        instance.version,
        record.health,
        contact,
        effective_weight(record),
        is_resolvable(record),
        is_drained(record),
        fails_check,
    )


class Offer(msgspec.Struct, frozen=True, gc=False):
    """The decision about one instance.

    ``fraction`` is the exact result. An API expresses it as a weight in one of two ways:

    - If its clients accept large weights, as Envoy and Traefik do, it can use ``exact_weight``.
    - Otherwise, as for Consul and Nacos, it shows the first of ``weight``, ``scaled_weight`` and
      the own weight that is not None. ``Offers.rounded`` makes ``weight`` a whole number.
    """

    role: Role
    # False if the instance is draining or a spare, or if its version is not in use. Many clients
    # ignore health, so even a lookup that shows failed instances must omit these. The exception is
    # a spare with `fails_check`, which is listed like other failed instances.
    is_listed: bool
    fraction: float  # The instance's part of the calls, which is 0 unless it is serving.
    # The equivalent weight up to `HEAVIEST`, or None unless several versions have a share.
    weight: float | None
    # Whether an API must state the default weight of 1, because another instance has more. The
    # framework Kratos would count a missing weight as 100.
    must_state_weight: bool = False

    # A whole number that replaces the instance's own weight, if some instances have fractional
    # weights.
    scaled_weight: int | None = None

    @property
    def exact_weight(self) -> int:
        """The fraction as a large positive integer."""
        return max(1, round(self.fraction * _EXACT_TOTAL))


class _Weights(msgspec.Struct, gc=False):
    """The own weights of some instances."""

    count: int = 0
    total: float = 0.0
    heaviest: float = 0.0
    has_fractional: bool = False


class Offers(dict[Candidate, Offer]):
    """The offers for the instances of one service, by candidate.

    First ``add`` all instances, in one step or several. Then read ``offers[candidate]``, which
    computes the offer on first use. It is cached, as are the totals that it depends on, so
    instances must not be added afterwards.

    The role of a candidate that was not added is the role that it would have.
    """

    def __init__(self, rule: RoutingRule | None, records: Iterable[Record] = ()) -> None:
        self._rule = rule

        # The weights of the resolvable instances, by version and contact.
        self._resolvable: dict[tuple[str, int], _Weights] = defaultdict(_Weights)

        self._ranking = _Ranking(rule)
        if records:
            self.add(map(candidate_of, records))

    def add(self, candidates: Iterable[Candidate] | Mapping[Candidate, int]) -> None:
        """Take instances into account. A mapping has the positive number of each candidate."""
        for candidate, count in Counter(candidates).items():
            self._ranking.add(
                candidate.version,
                candidate.contact,
                is_resolvable=candidate.is_resolvable,
                is_drained=candidate.is_drained,
            )
            if candidate.is_resolvable:
                weights = self._resolvable[candidate.version, candidate.contact]
                weights.count += count
                weights.total += count * candidate.weight
                weights.heaviest = max(weights.heaviest, candidate.weight)
                weights.has_fractional |= candidate.weight % 1 != 0

    def of(self, record: Record) -> Offer:
        return self[candidate_of(record)]

    def serves(self, record: Record) -> bool:
        return self[candidate_of(record)].role == "serving"

    def role_of(self, candidate: Candidate) -> Role:
        """Return only the role, which needs no weights and is not cached."""
        if not candidate.is_resolvable:
            return "down"
        return "serving" if self._ranking.serves(candidate.version, candidate.contact) else "spare"

    def __missing__(self, candidate: Candidate) -> Offer:
        """Compute and store an offer when it is first read."""
        role = self.role_of(candidate)
        is_listed = self._is_listed(candidate, role)

        fraction = 0.0
        # A candidate that was not added can have the role, although none of its version serves.
        if role == "serving" and candidate.version in self._serving:
            fraction = self._fraction(candidate.version, candidate.weight)

        weight = None
        must_state_weight = False
        scaled_weight = None
        if len(self.shares) > 1:  # The own weights alone cannot express the versions' shares.
            weight = HEAVIEST * fraction / self._largest_fraction
        else:
            has_default_weight = candidate.weight == 1
            must_state_weight = has_default_weight and 0 < fraction < self._largest_fraction
            is_one_of_several = 0 < fraction < 1
            if is_one_of_several and self._has_fractional_weights:
                scaled_weight = max(1, round(HEAVIEST * fraction / self._largest_fraction))

        offer = Offer(role, is_listed, fraction, weight, must_state_weight, scaled_weight)
        self[candidate] = offer
        return offer

    def _is_listed(self, candidate: Candidate, role: Role) -> bool:
        is_hidden_spare = role == "spare" and not candidate.fails_check
        if candidate.is_drained or is_hidden_spare:
            return False
        return self._ranking.is_in_use(candidate.version)

    def rounded(self, candidates: Iterable[Candidate]) -> Iterator[Offer]:
        """Yield the offer for each instance, with a whole number as its equivalent weight.

        The rounding error is carried to the next instance of the version, so the sum of a version
        is off by at most 1. If a version has a small share and many instances, those whose weight
        becomes 0 are not listed, but at least one remains.
        """
        carried: dict[str, float] = {}  # The rounding error of each version so far
        for candidate in candidates:
            offer = self[candidate]
            if offer.weight:
                exact = offer.weight + carried.get(candidate.version, 0.0)
                # Only the first instance of a version is sure to keep a positive weight.
                lightest = 0 if candidate.version in carried else 1
                weight = min(max(round(exact), lightest), HEAVIEST)
                carried[candidate.version] = exact - weight
                offer = Offer(
                    offer.role, is_listed=weight > 0, fraction=offer.fraction, weight=weight
                )
            yield offer

    @cached_property
    def shares(self) -> dict[str, float]:
        """The fraction of each serving version, or an empty dict if calls follow the instances."""
        return shares_among(self._rule, self.counts) if self._rule else {}

    @cached_property
    def counts(self) -> Counter[str]:
        """The number of serving instances of each version that has any."""
        return Counter({version: weights.count for version, weights in self._serving.items()})

    @property
    def has_healthy_serving(self) -> bool:
        """Whether an instance that is not suspect gets calls."""
        return any((version, HEALTHY) in self._resolvable for version in self._serving)

    @cached_property
    def _serving(self) -> dict[str, _Weights]:
        """The own weights of the serving instances, by version."""
        # The serving instances of one version all have the same contact.
        return {
            version: weights
            for (version, contact), weights in self._resolvable.items()
            if self._ranking.serves(version, contact)
        }

    @cached_property
    def _total_weight(self) -> float:
        return sum(weights.total for weights in self._serving.values())

    @cached_property
    def _has_fractional_weights(self) -> bool:
        return any(weights.has_fractional for weights in self._serving.values())

    @cached_property
    def _largest_fraction(self) -> float:
        """The fraction of the instance that receives the most calls."""
        return max(
            self._fraction(version, weights.heaviest) for version, weights in self._serving.items()
        )

    def _fraction(self, version: str, weight: float) -> float:
        """Return the part of the service's calls that a serving instance with this weight gets."""
        if not self.shares:
            return weight / self._total_weight
        return self.shares[version] * (weight / self._serving[version].total)


def serving(records: Iterable[Record], rule: RoutingRule | None) -> list[Record]:
    """Return the instances that get calls."""
    records = list(filter(is_resolvable, records))
    if rule is None and not any(record.suspect for record in records):
        return records  # This is the usual case, and consumers run it after every change.
    return list(filter(Offers(rule, records).serves, records))
