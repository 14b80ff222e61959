"""Decides which instances of a service get calls, and how many. The APIs only encode the result.

The decision about one instance is its *offer*. An instance is *usable* if its health allows calls.
A usable instance is *serving* if it gets calls, and otherwise a *spare*.

A service's routing rule can give each version a *share* of the calls. An instance's *own weight* is
the one that it has registered. Its *equivalent weight* also includes the share of its version, for
clients that know only weights. For example, if v1 and v2 have the shares 75% and 25% and one
instance each, the equivalent weights are 255 and 85.

Calls go to the first of these that has a usable instance. Steps 1 to 4 are the *tiers*.

1. The versions with a share. Versions have shares under a split, and while one of them is a canary.
2. The versions that no split lists. Usually these are all versions.
3. The versions that a split lists with a share of 0.
4. The rejected versions.
5. The unconfirmed instances of a restored registry, which keep this order among themselves.

An instance is *suspect* if the registry has lost contact with it. It may still work, so it gets
calls unless a healthy instance can replace it. In step 1, the replacement must have the same
version or, beside a canary, any accepted version. In the other steps, it can be any instance of
that step.

A lookup that selects instances by tag, version, zone or id decides among the selected ones. A
health filter applies afterwards, because it must not move calls to a version that should get none.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property
from typing import Final

import msgspec

from waypost._protocol.routing.preference import REJECTED, SHARED, shares_among, tier_of
from waypost._protocol.routing.rules import RoutingRule
from waypost._protocol.routing.unconfirmed import is_unconfirmed
from waypost.model import Health, Record, Role, is_drained, is_resolvable

HEAVIEST: Final = 255
"""The equivalent weight of the instance that receives the most calls.

HAProxy rejects a weight above 256 in a generated configuration, and reduces SRV weights to 256
levels.
"""
_EXACT_TOTAL: Final = 10**9
"""The sum of the weights for clients that accept large ones, which keeps a small share exact."""
# The values of ``Candidate.contact``: how recently the registry has heard from an instance.
_HEALTHY: Final = 0
_SUSPECT: Final = 1
_UNCONFIRMED: Final = 2

_Rank = tuple[bool, int, bool]
"""(is unconfirmed, tier, is suspect). The usable instances with the lowest rank get the calls."""
_WORST_RANK: Final[_Rank] = True, REJECTED, True
_ACCEPTED_GROUP: Final = None
"""The key of the group that all accepted versions form beside a canary. See ``_group_of``."""


class Candidate(msgspec.Struct, frozen=True, cache_hash=True, gc=False):
    """The properties of an instance that decide its offer. Unlike a record, it is always small."""

    version: str
    health: Health
    contact: int
    """One of ``_HEALTHY``, ``_SUSPECT`` and ``_UNCONFIRMED``."""
    weight: float
    is_resolvable: bool = True
    is_drained: bool = False
    fails_check: bool = False
    """Whether a suspect instance has a silent health check, which Consul shows as failed."""

    @property
    def is_suspect(self) -> bool:
        return self.contact != _HEALTHY


def candidate_of(record: Record) -> Candidate:
    instance = record.instance
    contact = _HEALTHY
    if record.suspect:
        contact = _UNCONFIRMED if is_unconfirmed(record) else _SUSPECT
    fails_check = record.silence is not None and record.silence.is_of_checks
    weight = 1.0 if instance.weight is None else instance.weight

    return Candidate(
        instance.version,
        record.health,
        contact,
        weight,
        is_resolvable(record),
        is_drained(record),
        fails_check,
    )


class Offer(msgspec.Struct, frozen=True, gc=False):
    """The decision about one instance."""

    role: Role
    is_listed: bool
    """False if the instance is draining or a spare, or if its version is not in use.

    Many clients ignore health, so even a lookup that shows failed instances must omit these.
    """
    fraction: float
    """The instance's part of the calls, which is 0 unless it is serving."""
    weight: float | None
    """The equivalent weight up to ``HEAVIEST``, or None if the own weights give the fractions."""
    must_state_weight: bool = False
    """Whether an API must state the default weight of 1, because another instance has more.

    The framework Kratos would count a missing weight as 100.
    """
    scaled_weight: int | None = None
    """The weight for APIs that allow only integers, if some own weights are not whole numbers."""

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
    """Whether any weight is not a whole number."""


class Offers(dict[Candidate, Offer]):
    """The offers for the instances of one service, by candidate.

    First ``add`` all instances, in one step or several. Then read ``offers[candidate]``, which
    computes the offer on first use. It is cached, as are the totals that it depends on, so
    instances must not be added afterwards.

    The role of a candidate that was not added is the role that it would have.
    """

    def __init__(self, rule: RoutingRule | None, records: Iterable[Record] = ()) -> None:
        self._rule = rule
        self._usable: dict[tuple[str, int], _Weights] = defaultdict(_Weights)
        """The weights of the usable instances, by version and contact."""
        self._healthy_groups: set[str | None] = set()
        """The groups (see ``_group_of``) that have a usable instance that is not suspect."""
        self._best_rank = _WORST_RANK
        """The lowest rank of a usable instance."""
        self._best_undrained_tier = REJECTED
        """The lowest tier of an instance that is not draining."""
        if records:
            self.add(map(candidate_of, records))

    def add(self, candidates: Iterable[Candidate] | Mapping[Candidate, int]) -> None:
        """Take instances into account. A mapping has the positive number of each candidate."""
        for candidate, count in Counter(candidates).items():
            rank = self._rank(candidate.version, candidate.contact)
            _, tier, _ = rank
            if not candidate.is_drained:
                self._best_undrained_tier = min(self._best_undrained_tier, tier)

            if candidate.is_resolvable:
                self._best_rank = min(self._best_rank, rank)
                weights = self._usable[candidate.version, candidate.contact]
                weights.count += count
                weights.total += count * candidate.weight
                weights.heaviest = max(weights.heaviest, candidate.weight)
                weights.has_fractional |= candidate.weight % 1 != 0
                if candidate.contact == _HEALTHY:
                    self._healthy_groups.add(self._group_of(candidate.version))

    def of(self, record: Record) -> Offer:
        return self[candidate_of(record)]

    def serves(self, record: Record) -> bool:
        return self[candidate_of(record)].role == "serving"

    def role_of(self, candidate: Candidate) -> Role:
        """Return only the role, which needs no weights and is not cached."""
        if not candidate.is_resolvable:
            return "down"
        return "serving" if self._serves(candidate.version, candidate.contact) else "spare"

    def __missing__(self, candidate: Candidate) -> Offer:
        """Compute and store an offer when it is first read."""
        role = self.role_of(candidate)
        is_listed = self._is_listed(candidate, role)
        is_serving = role == "serving" and candidate.version in self._serving
        fraction = self._fraction(candidate.version, candidate.weight) if is_serving else 0.0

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
        if candidate.is_drained or (role == "spare" and not candidate.fails_check):
            return False

        # Without any usable instance, list the best tier that is not entirely draining.
        _, best_usable_tier, _ = self._best_rank
        tier_in_use = best_usable_tier if self._usable else self._best_undrained_tier
        return tier_of(self._rule, candidate.version) <= tier_in_use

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

    @cached_property
    def _serving(self) -> dict[str, _Weights]:
        # The serving instances of one version all have the same contact.
        return {
            version: weights
            for (version, contact), weights in self._usable.items()
            if self._serves(version, contact)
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

    def _rank(self, version: str, contact: int) -> _Rank:
        return contact == _UNCONFIRMED, tier_of(self._rule, version), contact != _HEALTHY

    def _serves(self, version: str, contact: int) -> bool:
        """Return True if the usable instances with this version and contact get calls."""
        rank = self._rank(version, contact)
        is_unconfirmed_instance, tier, _ = rank
        if tier == SHARED:
            replacing_groups = self._group_of(version), _ACCEPTED_GROUP
            if self._healthy_groups.isdisjoint(replacing_groups):
                # No healthy instance can take over the version's share, so even its suspect
                # instances serve. Compare the ranks without their last field.
                is_best_unconfirmed, best_tier, _ = self._best_rank
                return (is_unconfirmed_instance, tier) <= (is_best_unconfirmed, best_tier)
        return rank <= self._best_rank

    def _group_of(self, version: str) -> str | None:
        """Return the key of the group of versions that have one share together.

        Beside a canary, all accepted versions form one group. Any other version is a group of its
        own, whose key is the version.
        """
        rule = self._rule
        if rule is not None and rule.canary and rule.accepts(version):
            return _ACCEPTED_GROUP
        return version


def serving(records: Iterable[Record], rule: RoutingRule | None) -> list[Record]:
    """Return the instances that get calls."""
    records = list(filter(is_resolvable, records))
    if rule is None and not any(record.suspect for record in records):
        return records  # This is the usual case, and consumers run it after every change.
    return list(filter(Offers(rule, records).serves, records))
