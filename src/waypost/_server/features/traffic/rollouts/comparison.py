"""A sequential test of whether a new version fails or hangs more often, or is slower, than the old.

The test looks at each bad call, which is a failed or a slow one, and checks which version served
it. If the new version is no worse than allowed, the chance that it served the call follows from
the numbers of calls in the same period. An outage that hits both versions therefore gives no
evidence. The evidence is a mixture of likelihood ratios, which may be read at any time without
raising the rate of false alarms (Ville's inequality; see Lindon and Malek, Anytime-Valid Inference
for Multinomial Count Data, NeurIPS 2022).

Each identity has its own evidence. Consumers with different workloads are thus never compared with
each other, and one consumer's reports can be checked against those of the others. The subjects of
one trust rule do not confirm each other against another tenant, because one party controls them.

A provider serves only one version, so ``ProviderComparison`` pools the reports of all providers.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from math import exp, log, log1p
from typing import Final, Literal, get_args

import msgspec

from waypost._protocol.traffic import OVERDUE_S, REPORT_S, Counts, bucket_of, upper_bound_s
from waypost._server.tenants import SharedLimit, tenant_of

ERROR_FACTOR: Final = 1.25
"""The factor by which the new version's error rate may exceed the old version's."""
ERROR_RATE_MIN: Final = 0.001
"""An error rate that is added to the old version's, so that a few rare errors never matter."""
CLIENT_ERROR_RATE_MIN: Final = 0.05
"""The same for client errors. A stricter version may cause some, but a lost route causes many."""
_OVERDUE_BUCKET: Final = bucket_of(OVERDUE_S * 10**9)
_QUICK_BUCKET: Final = bucket_of(OVERDUE_S * 10**9 // 2)
"""The highest usual latency at which an overdue call is a fault, and not merely a slow call."""
SLOW_SHARE: Final = 0.1
"""The share of the old version's calls that count as slow. A higher percentile needs more calls."""
SLOWER_S_MIN: Final = 0.002
"""The smallest increase in latency that matters. A new connection alone can cost this much."""
_TIMES_WORSE: Final = (2, 8, 32)
"""The alternatives that are tested. Small ones find mild faults, and large ones react quickly."""
_PROOF: Final = log(100)
"""The evidence that proves a fault.

A version at the tolerated limit reaches it with a chance of about 1%. An equally good version is
well inside that limit, and reaches it far less often.
"""
_SUPPORT: Final = log(5)
"""The evidence with which other consumers confirm a proof, or which delays the next step."""
_FLOOR: Final = -5.0
"""The lowest evidence of one identity, and of one tenant.

With a floor, neither a good start nor one consumer's reports can hide a later fault for long.
"""
_GAIN_MAX: Final = 4.5
"""The most evidence that one identity can add per report interval.

The calls that one pause or reset affects are not independent, so a proof needs two intervals.
"""
IDENTITIES_MAX: Final = 256
"""The number of identities with their own evidence, which bounds the work.

The further subjects of a trust rule share one, and so do all further static identities.
"""

Signal = Literal["errors", "overdue", "client_errors", "latency"]
_SIGNALS: Final[tuple[Signal, ...]] = get_args(Signal)


class Finding(msgspec.Struct, frozen=True):
    """Proof that the new version is worse."""

    signal: Signal
    only_identity: str | None
    """The identity or tenant that the proof depends on, or None if several tenants support it."""


class _Evidence:
    """The logarithms of the likelihood ratios for one signal, one per alternative."""

    __slots__ = ("_ceilings", "_gain_max", "logs")

    def __init__(self, gain_max: float) -> None:
        self._gain_max = gain_max
        self.logs = [0.0] * len(_TIMES_WORSE)
        self.begin_interval()

    def begin_interval(self) -> None:
        self._ceilings = [each + self._gain_max for each in self.logs]

    def add(self, bad_new: float, bad_old: float, allowed_odds: float) -> None:
        """Add one period's bad calls. ``allowed_odds`` is the tolerated ratio of the two counts."""
        chance = allowed_odds / (1 + allowed_odds)
        for at, times in enumerate(_TIMES_WORSE):
            gain = bad_new * log(times) - (bad_new + bad_old) * log1p((times - 1) * chance)
            self.logs[at] = min(max(self.logs[at] + gain, _FLOOR), self._ceilings[at])


class _Consumer:
    """The reports of one identity."""

    def __init__(self, gain_max: float = _GAIN_MAX) -> None:
        self.evidence: dict[Signal, _Evidence] = {each: _Evidence(gain_max) for each in _SIGNALS}
        self.new, self.old = Counts(), Counts()
        """The calls that have not been compared yet."""
        self.usual = Counts()
        """All compared calls to the old version, which define a slow call."""
        self.calls = 0
        """The number of calls to either version."""
        self.compared = 0
        """The number of successful calls to the new version that were compared in this step."""

    def compare(self) -> None:
        """Turn the pending calls into evidence, as soon as both versions have some."""
        new, old = self.new, self.old
        if not ((new.requests or new.overdue) and old.requests):
            return
        self.new, self.old = Counts(), Counts()
        self.usual.add(old)
        self.compared += new.requests - new.errors
        odds = ERROR_FACTOR * new.requests / old.requests
        self.evidence["errors"].add(new.errors, old.errors + ERROR_RATE_MIN * old.requests, odds)
        self.evidence["client_errors"].add(
            new.client_errors, old.client_errors + CLIENT_ERROR_RATE_MIN * old.requests, odds
        )
        usual = self.usual.quantile_bucket(1 - SLOW_SHARE) or 0
        if usual <= _QUICK_BUCKET and (old_begun := _begun(old)):
            self.evidence["overdue"].add(
                new.overdue,
                old.overdue + ERROR_RATE_MIN * old_begun,
                ERROR_FACTOR * _begun(new) / old_begun,
            )
        new_count, old_count = _count_above(new, -1), _count_above(old, -1)
        if new_count and old_count:
            # One more bucket allows the new version to be 26% slower.
            allowed = max(usual + 1, bucket_of(round((upper_bound_s(usual) + SLOWER_S_MIN) * 1e9)))
            slow_old = max(_count_above(old, usual), SLOW_SHARE * old_count)
            self.evidence["latency"].add(
                _count_above(new, allowed), slow_old, new_count / old_count
            )


class Comparison:
    """The evidence against a new version, from all consumers."""

    def __init__(self) -> None:
        self._consumers: dict[str, _Consumer] = {}
        self._shares = SharedLimit(IDENTITIES_MAX)
        self._interval = 0

    def add(self, identity: str, new: Counts, old: Counts) -> None:
        """Add one report's calls to the new and the old version."""
        if identity not in self._consumers:
            if not self._shares.take(identity):
                identity = "" if (tenant := tenant_of(identity)) == identity else tenant
            self._consumers.setdefault(identity, _Consumer())
        consumer = self._consumers[identity]
        consumer.new.add(new)
        consumer.old.add(old)
        consumer.calls += new.requests + old.requests

    def update(self, elapsed_s: float) -> None:
        """Compare the calls that were added since the last update."""
        interval, before = int(elapsed_s / REPORT_S), self._interval
        self._interval = interval
        for consumer in self._consumers.values():
            if interval != before:
                for evidence in consumer.evidence.values():
                    evidence.begin_interval()
            consumer.compare()

    def begin_step(self) -> None:
        """Count the compared calls from zero again. The evidence stays."""
        for consumer in self._consumers.values():
            consumer.compared = 0

    def forget(self, identities: Collection[str]) -> None:
        """Drop the reports of some identities or tenants."""
        for party in identities:
            self._consumers = dict(self._others(party))

    def _others(self, without: str | None) -> Iterator[tuple[str, _Consumer]]:
        """Yield the consumers, except those of an identity or a tenant."""
        return (each for each in self._consumers.items() if without not in parties_of(each[0]))

    def compared(self, *, without: str | None = None) -> int:
        """Return the number of compared calls that the new version has served in this step."""
        return sum(each.compared for _, each in self._others(without))

    def calls(self, *, without: str | None = None) -> int:
        """Return the number of calls to either version since the comparison began."""
        return sum(each.calls for _, each in self._others(without))

    def finding(self) -> Finding | None:
        """Return the strongest proof that the new version is worse, if there is one."""
        findings = [found for signal in _SIGNALS if (found := self._find(signal))]
        return min(findings, key=lambda each: each.only_identity is not None, default=None)

    @property
    def is_doubtful(self) -> bool:
        """Whether the evidence points to a fault, even if it is not a proof."""
        return any(self._strength(signal) >= _SUPPORT for signal in _SIGNALS)

    def _find(self, signal: Signal) -> Finding | None:
        own = {name: _mixed(each.evidence[signal].logs) for name, each in self._consumers.items()}
        # A fault may affect only a few consumers. Testing each of them needs a higher threshold.
        provers = [name for name, strength in own.items() if strength >= _PROOF + log(len(own))]
        if not provers and self._strength(signal) < _PROOF:
            return None
        for party in parties_of(max(own, key=own.__getitem__)):
            has_other_prover = any(party not in parties_of(name) for name in provers)
            if not has_other_prover and self._strength(signal, without=party) < _SUPPORT:
                return Finding(signal, party)
        return Finding(signal, None)

    def _strength(self, signal: Signal, *, without: str | None = None) -> float:
        by_tenant: dict[str, list[list[float]]] = {}
        for name, each in self._others(without):
            by_tenant.setdefault(tenant_of(name), []).append(each.evidence[signal].logs)
        logs = [
            [max(sum(some), _FLOOR) for some in zip(*subjects, strict=True)]
            for subjects in by_tenant.values()
        ]
        return _mixed([sum(some) for some in zip(*logs, strict=True)]) if logs else 0.0


class ProviderComparison(Comparison):
    """The evidence against a new version, from its providers and those of the old version.

    The providers count as one party, because each of them could also harm the service directly.
    """

    def __init__(self) -> None:
        super().__init__()
        # The versions report at different times, so the start of an outage that hits both can make
        # one of them look worse in two intervals. A proof therefore needs three.
        self._pool = self._consumers[""] = _Consumer(_GAIN_MAX / 2)
        self._old_before_step = 0

    def add_served(self, new: Counts, old: Counts) -> None:
        """Add one provider's requests."""
        self.add("", new, old)

    def update(self, elapsed_s: float) -> None:
        """Compare the requests once per interval, in which each provider reports once."""
        if int(elapsed_s / REPORT_S) != self._interval:
            super().update(elapsed_s)

    def begin_step(self) -> None:
        """Count the compared requests from zero again. The evidence stays."""
        super().begin_step()
        self._old_before_step = self._pool.usual.requests

    def routed(self, share: float) -> int:
        """Return the number of compared requests that a share, in percent, can explain.

        Probes and direct calls reach an instance whatever its share is, and must not pass a step.
        """
        old = self._pool.usual.requests - self._old_before_step
        return min(self.compared(), round(old * share / (100 - share)))


def parties_of(identity: str) -> tuple[str, str]:
    """Return the names under which an identity's reports can be disputed or overruled."""
    return identity, tenant_of(identity)


def _mixed(logs: Sequence[float]) -> float:
    """Return the logarithm of the mean of the ratios whose logarithms are given."""
    highest = max(logs)
    return highest + log(sum(exp(each - highest) for each in logs) / len(logs))


def _count_above(counts: Counts, bucket: int) -> int:
    return sum(count for each, count in counts.latency.items() if each > bucket)


def _begun(counts: Counts) -> int:
    """Return the number of attempts that began recently, which excludes long ones that ended."""
    return counts.requests - _count_above(counts, _OVERDUE_BUCKET) + counts.overdue


def total_of(counts: Iterable[Counts]) -> Counts:
    """Return the sum of several counts."""
    total = Counts()
    for each in counts:
        total.add(each)
    return total
