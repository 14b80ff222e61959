"""Decide whose reports count in a rollout.

A *witness* is a tenant that calls the service, or all providers together. Any client that may
resolve a service can invent reports, so these rules limit the effect of one tenant:

- A tenant has one vote, however many subjects it has. Its proof of a fault stands unless the good
  calls of other tenants contradict it.
- Good calls count as far as the providers confirm them. Without provider reports, they count only
  if they come from a *credible* tenant: one that called before the rollout, or may operate the
  service. If the plan names witnesses, only they are heard, and they need no confirmation.
- The providers' proof of a fault always stands, because they could also harm the service directly.
  They cannot refute a consumer, because they never see a refused connection.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from math import log
from typing import Final, NamedTuple

from waypost._protocol.routing import Rollout
from waypost._protocol.traffic import REPORT_S
from waypost._server.features.traffic.rollouts.comparison import (
    ERROR_FACTOR,
    Comparison,
    Sample,
    Signal,
    strength,
    suspected_signals,
)
from waypost._server.features.traffic.rollouts.evidence import PROOF, SUPPORT
from waypost._server.features.traffic.rollouts.fleet import COLD_CALLS
from waypost._server.tenants import SharedLimit, tenant_of
from waypost.model._limits import RULE_ITEMS_MAX

PROVIDERS: Final = "(providers)"
"""The name of the providers as a witness. No identity can have this name."""
IDENTITIES_MAX: Final = 256
"""The number of identities with their own comparison, which bounds the work.

The further subjects of a trust rule share one, and so do all further static identities.
"""
_OTHERS: Final = "(others)"
"""The tenant that stands for all static identities beyond ``IDENTITIES_MAX``."""
EXPECTED_CALLS_MAX: Final = 20
"""The number of calls that a version should have had, at which its silence cannot be chance."""
_DOUBT_INTERVALS: Final = round(60 / REPORT_S)
"""How long a tenant can delay a step after its last call. It may have stopped for good."""


class Finding(NamedTuple):
    """Proof that the new version is worse."""

    signal: Signal
    witnesses: tuple[str, ...]
    """The witnesses that support the proof, beginning with the strongest."""

    @property
    def only_tenant(self) -> str | None:
        """The tenant that the proof depends on, or None if it does not depend on one."""
        first, *others = self.witnesses
        return None if others or first == PROVIDERS else first


class Witnesses:
    """The comparisons of all reporters of one rollout."""

    def __init__(self, rollout: Rollout, may_operate: Callable[[str], bool]) -> None:
        self._rollout, self._may_operate = rollout, may_operate
        self._tenants: dict[str, dict[str, Comparison]] = {}
        """The comparisons by tenant and identity."""
        self._credible = set[Comparison]()
        self._shares = SharedLimit(IDENTITIES_MAX)
        # The versions report at different times, so the start of an outage that hits both can make
        # one of them look worse in two intervals.
        self._providers = Comparison(rollout.plan, intervals_min=3)
        self._interval = 0
        self._unserved = 0.0
        """The calls that the new version should have served before its providers first report."""
        self._has_served = False
        self.finding: Finding | None = None
        self.doubters: tuple[str, ...] = ()
        """The witnesses whose evidence points to a fault, even if it is not a proof."""

    def follow(self, rollout: Rollout) -> None:
        """Continue with a later value of the same rollout."""
        self._rollout = rollout

    def hears(self, identity: str) -> bool:
        """Return True if a consumer's reports are used at all."""
        rollout, tenant = self._rollout, tenant_of(identity)
        named = rollout.plan.witnesses
        is_named = not named or identity in named or tenant in named
        return is_named and tenant not in rollout.overruled

    def is_credible(self, identity: str) -> bool:
        """Return True if a consumer that is heard can be believed without the providers."""
        rollout = self._rollout
        is_known = bool(rollout.plan.witnesses) or tenant_of(identity) in rollout.callers
        return is_known or self._may_operate(identity)

    def is_newcomer(self, tenant: str) -> bool:
        """Return True if a witness is a single tenant without a credible subject."""
        return tenant != _OTHERS and self._credible.isdisjoint(self._tenants[tenant].values())

    def add_called(self, identity: str, samples: Sequence[Sample]) -> None:
        """Add the report of a consumer that is heard."""
        name, tenant = identity, tenant_of(identity)
        if name not in self._tenants.get(tenant, ()) and not self._shares.take(name):
            name = tenant = _OTHERS if tenant == name else tenant
        subjects = self._tenants.setdefault(tenant, {})
        if name not in subjects:
            subjects[name] = Comparison(self._rollout.plan, intervals_min=2)
            if name != _OTHERS and self.is_credible(identity):
                self._credible.add(subjects[name])
        subjects[name].add(samples, self._interval)

    def add_served(self, samples: Sequence[Sample], share: float) -> None:
        """Add a provider's report. ``share`` is the new version's, in percent."""
        self._providers.add(samples, self._interval)
        for each in samples:
            self._has_served |= each.is_new
            self._unserved += each.counts.requests * share / (100 - share)

    def update(self, elapsed_s: float, risen_share: float) -> None:
        """Compare the calls that were added since the last update, and judge the evidence.

        ``risen_share`` is the share in percent if some calls may have had a lower one, or else 0.
        """
        odds_min = risen_share / (100 - risen_share)
        interval, before = int(elapsed_s / REPORT_S), self._interval
        self._interval = interval
        changes = [each.compare(interval, odds_min) for each in self._consumers()]
        if interval != before:  # Each provider reports once per interval.
            self._providers.compare(interval, odds_min)
        if interval != before or any(changes):
            signals = suspected_signals(self.comparisons)
            self.finding = self._find_any(signals)
            self.doubters = _limited(dict.fromkeys(self._doubters(signals)))

    def begin_step(self) -> None:
        """Let the calls of the next step weigh more than those of the earlier ones."""
        for each in self.comparisons:
            each.begin_step()

    def count_again(self) -> None:
        """Count the calls of the step from zero again. The evidence stays."""
        for each in self.comparisons:
            each.good_in_step = each.old_in_step = each.served_in_step = 0

    @property
    def comparisons(self) -> list[Comparison]:
        return [self._providers, *self._consumers()]

    @property
    def has_compared_providers(self) -> bool:
        """Whether the providers of both versions have reported."""
        return self._providers.compared_in > 0

    def _consumers(self, *, without: str | None = None) -> Iterator[Comparison]:
        for tenant, subjects in self._tenants.items():
            if tenant != without:
                yield from subjects.values()

    # Faults

    def _find_any(self, signals: Sequence[Signal]) -> Finding | None:
        """Return the best proof. Tenants that prove different faults are several witnesses too."""
        findings = [found for signal in signals if (found := self._find(signal))]
        disputed_by = self._rollout.disputed_by
        findings.sort(key=lambda f: (f.only_tenant is not None, f.only_tenant == disputed_by))
        if not findings or findings[0].only_tenant is None:
            return next(iter(findings), None)
        # A node that has started during a dispute lacks the evidence of the disputing tenant.
        names = [*(each.witnesses[0] for each in findings), *filter(None, [disputed_by])]
        return Finding(findings[0].signal, _limited(dict.fromkeys(names)))

    def _find(self, signal: Signal) -> Finding | None:
        served = strength(signal, [[self._providers]])
        tenants = {name: list(each.values()) for name, each in self._tenants.items()}
        own = {name: _own_strength(signal, subjects) for name, subjects in tenants.items()}
        ranked = sorted(own, key=own.__getitem__, reverse=True)
        supporters = [name for name in ranked if own[name] >= SUPPORT]
        if served >= PROOF:
            return Finding(signal, _limited([PROVIDERS, *supporters]))
        # A fault may affect only a few consumers. Testing each of them needs a higher threshold.
        provers = [name for name in ranked if own[name] >= PROOF + log(len(own))]
        if not provers and strength(signal, list(tenants.values())) < PROOF:
            return None
        witnesses = provers or ranked[:1]
        if strength(signal, [tenants[name] for name in ranked[1:]]) >= SUPPORT:
            witnesses = ranked[:2] + [name for name in ranked[2:] if own[name] > 0]
        return Finding(signal, _limited(witnesses + [PROVIDERS] * (served >= SUPPORT)))

    def _doubters(self, signals: Sequence[Signal]) -> Iterator[str]:
        since = self._interval - _DOUBT_INTERVALS
        for name, subjects in ({PROVIDERS: {"": self._providers}} | self._tenants).items():
            if any(c.called_in >= since and c.has_uncompared_errors for c in subjects.values()):
                yield name
        tenants = {
            name: recent
            for name, subjects in self._tenants.items()
            if (recent := [each for each in subjects.values() if each.compared_in >= since])
        }
        for signal in signals:
            if strength(signal, [[self._providers]]) >= SUPPORT:
                yield PROVIDERS
            own = {name: _own_strength(signal, subjects) for name, subjects in tenants.items()}
            # Among many tenants, one always has some bad luck.
            yield from (name for name in own if own[name] >= SUPPORT + log(len(own)))
            if strength(signal, list(tenants.values())) >= SUPPORT:
                yield from [name for name in own if own[name] > 0] or own

    def others_doubt(self, tenant: str) -> bool:
        """Return True if the other witnesses lean toward the fault that a tenant has proved."""
        assert self.finding is not None
        others = [list(each.values()) for name, each in self._tenants.items() if name != tenant]
        signal = self.finding.signal
        return max(strength(signal, others), strength(signal, [[self._providers]])) > 0

    @property
    def is_warming_up(self) -> bool:
        """Whether cold instances are slow, and too few calls have shown their final latency."""
        every = self.comparisons
        if sum(each.warm for each in every) >= COLD_CALLS:
            return False
        return any(each.slowdown.factor > ERROR_FACTOR for each in every)

    def contradicting(self, tenant: str) -> tuple[int, int]:
        """Return the other callers' good calls to the new version, and their calls to either."""
        own, others = self._tenants[tenant].values(), list(self._consumers(without=tenant))
        is_credible, served = not self._credible.isdisjoint(own), self._providers
        if is_credible and not self._needs_providers:
            others = [each for each in others if each in self._credible]
        good, calls = sum(each.good for each in others), sum(each.calls for each in others)
        if self._needs_providers:
            good = min(good, served.good)
        if not is_credible and not self._rollout.plan.witnesses:
            # The providers also see the callers that do not report. The factor allows for timing.
            good = max(good, served.good - 2 * sum(each.reported for each in own))
            calls = max(calls, served.calls - 2 * sum(each.calls for each in own))
        return good, calls

    # Good calls

    @property
    def _needs_providers(self) -> bool:
        """Whether the providers report, and must confirm the consumers' good calls."""
        if self._rollout.plan.witnesses:
            return False
        # An idle provider sends no report, so only the old version can show that calls were due.
        return self._has_served or 0 < self._unserved < EXPECTED_CALLS_MAX

    def _believed(self) -> list[Comparison]:
        return [c for c in self._consumers() if self._needs_providers or c in self._credible]

    def counted(self, share: float) -> tuple[int, int]:
        """Return the step's good calls to the new version, and its calls to the old one."""
        served, believed = self._providers, self._believed()
        good = sum(each.good_in_step for each in believed)
        old = sum(each.old_in_step for each in believed)
        if not self._needs_providers:
            return good, old
        # Probes and direct calls reach an instance whatever its share is, and must not pass a step.
        routed = min(served.good_in_step, round(served.old_in_step * share / (100 - share)))
        return max(min(good, served.served_in_step), routed), max(old, served.old_in_step)

    def in_favor(self, *, without: str | None = None) -> tuple[str, ...]:
        """Return the witnesses whose good calls to the new version count, the busiest first."""
        believed = set(self._believed())
        good = {
            tenant: sum(each.good for each in subjects.values() if each in believed)
            for tenant, subjects in self._tenants.items()
            if tenant != without
        }
        tenants = sorted(filter(good.__getitem__, good), key=good.__getitem__, reverse=True)
        return _limited([PROVIDERS] * (self._needs_providers and self._has_served) + tenants)


def _own_strength(signal: Signal, subjects: Sequence[Comparison]) -> float:
    """Return the strength of a tenant's evidence. A fault may affect only one of its subjects."""
    joint = strength(signal, [subjects])
    if len(subjects) == 1:
        return joint
    return max(joint, max(strength(signal, [[each]]) for each in subjects) - log(len(subjects)))


def _limited(names: Iterable[str]) -> tuple[str, ...]:
    return tuple(names)[:RULE_ITEMS_MAX]
