"""Combine the evidence about a canary, the new version in a rollout, from all of its witnesses.

A *witness* is a tenant that calls the service, or all providers together. A tenant is either a
static identity, or a trust rule with all identities that log in through it, which are its
*subjects*. Each identity has its own ``Comparison`` of the two versions.

Each witness can prove a fault alone, and so can all callers together. One witness's successes never
refute another's failures, because callers use different routes, and providers never see a refused
connection.

Providers also count requests that bypass the rollout, such as those of a Kubernetes Service, so the
versions may serve different routes. The providers therefore judge only server errors, unless no
caller reports durations. Among the sources, only gRPC's load reports lack durations.

The *strength* of evidence is a number with three thresholds: ``SUSPICION``, ``DOUBT`` and
``PROOF``. A *signal* is one kind of fault, such as errors or latency.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from math import log
from typing import Final, NamedTuple

from waypost._protocol.reports.traffic import REPORT_S
from waypost._protocol.routing.rollout_plan import RolloutPlan
from waypost._server.features.traffic.rollouts.comparison import (
    Comparison,
    strength,
    suspected_signals,
)
from waypost._server.features.traffic.rollouts.evidence import (
    DOUBT,
    ERROR_FACTOR,
    PROOF,
    SUSPICION,
    strength_of,
)
from waypost._server.features.traffic.rollouts.failures import Failures
from waypost._server.features.traffic.rollouts.samples import COLD_CALLS, Sample
from waypost._server.features.traffic.rollouts.signals import Signal
from waypost._server.tenants import tenant_of
from waypost.model._limits import RULE_ITEMS_MAX

PROVIDERS: Final = "(providers)"
"""The name of the providers as a witness. No identity can have this name."""
IDENTITIES_MAX: Final = 128
"""The number of identities with their own comparison, which bounds the work.

The further subjects of a trust rule share one, and so do all further static identities.
"""
_OTHERS: Final = "(others)"
"""The tenant that stands for all static identities beyond ``IDENTITIES_MAX``."""


class Finding(NamedTuple):
    """Evidence that the new version is worse."""

    signal: Signal
    witnesses: tuple[str, ...]
    """The identities whose reports show the fault, beginning with the strongest."""


class Testimony(NamedTuple):
    """The counts of calls and errors that justify a decision, and the witnesses behind them."""

    failures: Failures
    witnesses: tuple[str, ...]


class Witnesses:
    """The comparisons of all witnesses of one rollout."""

    def __init__(self, plan: RolloutPlan) -> None:
        self._plan = plan
        self._callers: dict[str, Comparison] = {}
        """The comparisons by identity."""
        self._tenants: dict[str, list[Comparison]] = {}
        """The same comparisons by tenant."""
        # The providers of the two versions report at different times, so an outage of both can make
        # one look worse in two report intervals. A proof from them therefore needs three.
        self._providers = Comparison(plan, intervals_min=3)
        self._interval = 0
        """The number of the report interval in which ``update`` was last called."""
        self._has_timing_callers = False
        """Whether a caller has reported the duration of a call to the canary."""
        self.finding: Finding | None = None
        """The proof of a fault, if there is one."""

    def add(self, name: str, samples: Sequence[Sample]) -> None:
        """Add the report of an identity, or of ``PROVIDERS``."""
        if name == PROVIDERS:
            self._providers.add(samples)
            return
        self._has_timing_callers |= any(
            sample.is_new and sample.counts.latency for sample in samples
        )

        # Beyond the limit, an identity shares a comparison that is stored under its tenant's name.
        tenant = tenant_of(name)
        if name not in self._callers and len(self._callers) >= IDENTITIES_MAX:
            if tenant == name:  # A static identity is its own tenant.
                tenant = _OTHERS
            name = tenant
        if name not in self._callers:
            self._callers[name] = Comparison(self._plan, intervals_min=2)
            self._tenants.setdefault(tenant, []).append(self._callers[name])
        self._callers[name].add(samples)

    def update(self, elapsed_s: float, odds: float, *, has_risen: bool) -> None:
        """Compare the calls that were added since the last update.

        ``odds`` is the ratio of the canary's share to the old version's. ``has_risen`` is True
        while reports can include calls from before a rise of that share.
        """
        interval = int(elapsed_s / REPORT_S)
        previous_interval = self._interval
        self._interval = interval

        odds_min = odds if has_risen else 0
        changes = [caller.compare(interval, odds_min) for caller in self._callers.values()]
        if interval != previous_interval:  # Each provider reports once per interval.
            # Requests that skip the canary must not make the old version's bad calls look rarer.
            changes.append(self._providers.compare(interval, odds))
        if any(changes):
            self.finding = self._find(PROOF)

    def begin_step(self) -> None:
        """Let the calls of the next step weigh more than those of the earlier ones."""
        for comparison in self.comparisons:
            comparison.begin_step()

    @property
    def comparisons(self) -> list[Comparison]:
        return [self._providers, *self._callers.values()]

    @property
    def has_callers(self) -> bool:
        """Whether a caller has reported."""
        return bool(self._callers)

    @property
    def latency_comparisons(self) -> list[Comparison]:
        """The comparisons that judge the latency."""
        return list(self._callers.values()) if self._has_timing_callers else [self._providers]

    @property
    def has_compared_providers(self) -> bool:
        """Whether the providers of both versions have reported."""
        return self._providers.compared_in > 0

    def doubt(self) -> Signal | None:
        """Return a signal in which the evidence points to a fault, even if it is not a proof."""
        if finding := self._find(DOUBT):
            return finding.signal

        comparisons = self.latency_comparisons
        # A slow version looks like a cold one until enough calls have shown its final latency.
        is_cold = sum(comparison.latency.warm for comparison in comparisons) < COLD_CALLS
        is_slow = any(
            comparison.latency.slowdown.factor > ERROR_FACTOR for comparison in comparisons
        )
        return "cold" if is_cold and is_slow else None

    def suspicion(self) -> Signal | None:
        """Return a signal in which the evidence leans against the canary, however weakly."""
        callers = [comparison.failures for comparison in self._callers.values()]
        if any(failures.is_suspicious for failures in [*callers, self._served_failures()]):
            return "errors"

        finding = self._find(SUSPICION)
        return finding.signal if finding else None

    def _find(self, threshold: float) -> Finding | None:
        """Return the first signal whose evidence reaches a strength, with its witnesses."""
        for signal in suspected_signals(self.comparisons):
            if self._callers_strength(signal) >= threshold:
                own = {name: strength(signal, [[caller]]) for name, caller in self._callers.items()}
                return Finding(signal, _ranked(own) or self.in_favor())

            providers_judge = signal == "errors" or not self._has_timing_callers
            if providers_judge and strength(signal, [[self._providers]]) >= threshold:
                return Finding(signal, (PROVIDERS,))
        return None

    def _callers_strength(self, signal: Signal) -> float:
        """Return the strength of the callers' joint evidence, or one tenant's if that is more."""
        tenants = list(self._tenants.values())
        strongest = strength(signal, tenants)
        # A fault may affect only one tenant, so each is also tested alone. More tests give more
        # false alarms, which subtracting the logarithm of their number makes up for.
        for subjects in tenants:
            alone = _own_strength(signal, subjects) - log(len(tenants))
            strongest = max(strongest, alone)
        return strongest

    def failing(self) -> Testimony | None:
        """Return the figures and the names of a witness whose calls to the canary mostly fail."""
        by_name = {name: caller.failures for name, caller in self._callers.items()}
        by_tenant = defaultdict[str, list[str]](list)
        for name in by_name:
            by_tenant[tenant_of(name)].append(name)

        # Try each identity alone, then each tenant, and then all callers together.
        groups = [[name] for name in by_name]
        groups += by_tenant.values()
        groups.append(list(by_name))

        for names in groups:
            total = sum((by_name[name] for name in names), Failures())
            if total.is_fault:
                errors = {name: by_name[name].errors for name in names}
                return Testimony(total, _ranked(errors))

        served = self._served_failures()
        return Testimony(served, (PROVIDERS,)) if served.is_fault else None

    def failing_overall(self) -> Testimony | None:
        """Return the figures and their witnesses if most calls to the canary fail, however few.

        Only the total counts, because one of many callers can fail its only call by chance.
        """
        called = _total_failures(self._callers.values())
        if called.is_suspicious and not called.may_be_chance:
            errors = {name: caller.failures.errors for name, caller in self._callers.items()}
            return Testimony(called, _ranked(errors))

        served = self._served_failures()
        if served.is_suspicious and not served.may_be_chance:
            return Testimony(served, (PROVIDERS,))
        return None

    def _served_failures(self) -> Failures:
        """Return the providers' failures, allowing for those that callers see on both versions."""
        # A caller's route may fail on both versions. The providers cannot see that if most of the
        # old version's requests are for other routes.
        served = self._providers.failures
        shared = sum(caller.failures.shared for caller in self._callers.values())
        return replace(served, concurrent=max(served.concurrent, shared))

    def repaired(self) -> Testimony | None:
        """Return the figures and their witnesses if the canary repairs a mostly failing version."""
        # The tenants that have called the old version decide, or else the providers do.
        tenants = [
            subjects for subjects in self._tenants.values() if _total_failures(subjects).old_calls
        ]
        if tenants:
            names = self.in_favor()
        else:
            tenants = [[self._providers]]
            names = (PROVIDERS,)

        by_tenant = [_total_failures(subjects) for subjects in tenants]
        total = sum(by_tenant, Failures())
        # Most tenants must agree. Otherwise, one tenant could report invented errors of the old
        # version, and have the canary accepted early for everyone.
        agreeing = sum(failures.has_old_mostly_failed for failures in by_tenant)
        if not total.has_old_mostly_failed or agreeing <= len(tenants) / 2:
            return None

        evidence = [[subject.repair for subject in subjects] for subjects in tenants]
        return Testimony(total, names) if strength_of(evidence) >= PROOF else None

    @property
    def good_calls(self) -> int:
        """The callers' successful calls to the new version that were compared with old calls.

        The result is limited to the providers' count, so that a caller cannot invent good calls.
        The providers' count is never used alone, because it may consist of health probes.
        """
        good = sum(caller.good for caller in self._callers.values())
        return min(good, self._providers.good) if self.has_compared_providers else good

    def in_favor(self) -> tuple[str, ...]:
        """Return the callers that have compared successful calls, the busiest first."""
        return _ranked({name: caller.good for name, caller in self._callers.items()})


def _total_failures(comparisons: Iterable[Comparison]) -> Failures:
    return sum((comparison.failures for comparison in comparisons), Failures())


def _own_strength(signal: Signal, subjects: Sequence[Comparison]) -> float:
    """Return the strength of a tenant's evidence. A fault may affect only one of its subjects."""
    joint = strength(signal, [subjects])
    if len(subjects) == 1:
        return joint
    strongest = max(strength(signal, [[subject]]) for subject in subjects)
    return max(joint, strongest - log(len(subjects)))


def _ranked(scores: Mapping[str, float]) -> tuple[str, ...]:
    """Return the names with a positive score, beginning with the highest."""
    names = sorted((name for name in scores if scores[name] > 0), key=lambda name: -scores[name])
    return tuple(names[:RULE_ITEMS_MAX])
