"""Combine the comparisons of a rollout's witnesses.

A *witness* is a tenant that calls the service, or all providers together. Each witness can prove a
fault alone, and so can all callers together. One witness's successes never refute another's
failures, because callers use different routes, and providers never see a refused connection.
"""

from collections.abc import Sequence
from math import log
from typing import Final, NamedTuple

from waypost._protocol.rollout_plan import RolloutPlan
from waypost._protocol.traffic import REPORT_S
from waypost._server.features.traffic.rollouts.comparison import (
    ERROR_FACTOR,
    Comparison,
    Sample,
    Signal,
    strength,
    suspected_signals,
)
from waypost._server.features.traffic.rollouts.evidence import DOUBT, PROOF
from waypost._server.features.traffic.rollouts.fleet import COLD_CALLS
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


class Witnesses:
    """The comparisons of all witnesses of one rollout."""

    def __init__(self, plan: RolloutPlan) -> None:
        self._plan = plan
        self._callers: dict[str, Comparison] = {}
        """The comparisons by identity."""
        self._tenants: dict[str, list[Comparison]] = {}
        # The versions report at different times, so the start of an outage that hits both can make
        # one of them look worse in two intervals.
        self._providers = Comparison(plan, intervals_min=3)
        self._interval = 0
        self.finding: Finding | None = None
        """The proof of a fault, if there is one."""

    def add(self, name: str, samples: Sequence[Sample]) -> None:
        """Add the report of an identity, or of ``PROVIDERS``."""
        if name == PROVIDERS:
            self._providers.add(samples)
            return
        tenant = tenant_of(name)
        if name not in self._callers and len(self._callers) >= IDENTITIES_MAX:
            name = tenant = _OTHERS if tenant == name else tenant
        if name not in self._callers:
            self._callers[name] = Comparison(self._plan, intervals_min=2)
            self._tenants.setdefault(tenant, []).append(self._callers[name])
        self._callers[name].add(samples)

    def update(self, elapsed_s: float, odds_min: float) -> None:
        """Compare the calls that were added since the last update. See ``Comparison.compare``."""
        interval, before = int(elapsed_s / REPORT_S), self._interval
        self._interval = interval
        changes = [each.compare(interval, odds_min) for each in self._callers.values()]
        if interval != before:  # Each provider reports once per interval.
            changes.append(self._providers.compare(interval, odds_min))
        if any(changes):
            self.finding = self._find(PROOF)

    def begin_step(self) -> None:
        """Let the calls of the next step weigh more than those of the earlier ones."""
        for each in self.comparisons:
            each.begin_step()

    @property
    def comparisons(self) -> list[Comparison]:
        return [self._providers, *self._callers.values()]

    @property
    def has_compared_providers(self) -> bool:
        """Whether the providers of both versions have reported."""
        return self._providers.compared_in > 0

    @property
    def has_doubt(self) -> bool:
        """Whether the evidence points to a fault, even if it is not a proof."""
        every = self.comparisons
        # A slow version looks like a cold one until enough calls have shown its final latency.
        is_cold = sum(each.warm for each in every) < COLD_CALLS
        is_slow = any(each.slowdown.factor > ERROR_FACTOR for each in every)
        return (is_cold and is_slow) or self._find(DOUBT) is not None

    def _find(self, threshold: float) -> Finding | None:
        tenants = list(self._tenants.values())
        for signal in suspected_signals(self.comparisons):
            # A fault may affect only a few callers. Testing each of them needs a higher threshold.
            each_alone = (_own_strength(signal, each) - log(len(tenants)) for each in tenants)
            if max([strength(signal, tenants), *each_alone]) >= threshold:
                own = {name: strength(signal, [[each]]) for name, each in self._callers.items()}
                return Finding(signal, _ranked(own) or self.in_favor())
            if strength(signal, [[self._providers]]) >= threshold:
                return Finding(signal, (PROVIDERS,))
        return None

    def failing_without_old_calls(self) -> tuple[str, ...]:
        """Return the witnesses for which ``Comparison.has_uncompared_errors`` is True."""
        every = self._callers | {PROVIDERS: self._providers}
        return _ranked({name: each.has_uncompared_errors for name, each in every.items()})

    @property
    def good_calls(self) -> int:
        """The successful calls to the new version that were compared with calls to the old one.

        If the providers report, their count applies, so that a caller cannot invent good calls.
        """
        if self.has_compared_providers and not self._plan.witnesses:
            return self._providers.good
        return sum(each.good for each in self._callers.values())

    def in_favor(self) -> tuple[str, ...]:
        """Return the witnesses that have compared successful calls, the busiest first."""
        every = {PROVIDERS: self._providers} | self._callers
        return _ranked({name: each.good for name, each in every.items()})


def _own_strength(signal: Signal, subjects: Sequence[Comparison]) -> float:
    """Return the strength of a tenant's evidence. A fault may affect only one of its subjects."""
    joint = strength(signal, [subjects])
    if len(subjects) == 1:
        return joint
    return max(joint, max(strength(signal, [[each]]) for each in subjects) - log(len(subjects)))


def _ranked(scores: dict[str, float]) -> tuple[str, ...]:
    """Return the names with a positive score, beginning with the highest."""
    names = sorted((name for name in scores if scores[name] > 0), key=lambda name: -scores[name])
    return tuple(names[:RULE_ITEMS_MAX])
