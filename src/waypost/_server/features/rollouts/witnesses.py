"""Combine the evidence about a canary from all of its witnesses.

Each witness can prove a fault alone, and so can all callers together. One witness's successes never
refute another's failures, because callers use different routes, and providers never see a refused
connection.

Providers also count requests that bypass the rollout, such as those of a Kubernetes Service, so the
versions may serve different routes. The providers therefore judge only server errors, unless no
caller reports durations. Only gRPC's load reports lack durations.

``Witnesses`` judges the statistical evidence. A ``_Testimony`` rests on plain counts of errors
instead, which work with fewer calls if one version fails most of them:

- ``failing_witness``: some witness has made several calls to the canary, and most have failed.
- ``failing_total``: most of all calls to the canary have failed, even if there was only one. This
  is weaker evidence, so it is used only for the verdict at the end of the last step.
- ``proven_repair``: the old version fails most of its calls, and the canary is better.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from math import log
from typing import Final, NamedTuple

from waypost._base.protocol.reports.traffic import REPORT_S
from waypost._base.protocol.routing.rollout_plan import DEFAULT_MAX_SLOWDOWN, RolloutPlan
from waypost._server.features.rollouts.comparison import Comparison
from waypost._server.features.rollouts.evidence import (
    DOUBT,
    PROOF,
    SIGNALS,
    SUSPICION,
    Failures,
    Signal,
    cold_strength_of,
    strength_of,
)
from waypost._server.features.rollouts.samples import COLD_CALLS, Sample
from waypost._server.tenants import tenant_of
from waypost.model._limits import RULE_ITEMS_MAX

# The comparisons of one tenant, which has one for each of its identities.
Tenant = Sequence[Comparison]

# The name of the providers as a witness. No identity can have this name.
PROVIDERS: Final = "(providers)"

# The number of identities with their own comparison, which bounds the work. The further identities
# of a trust rule share one, and so do all further static identities.
IDENTITIES_MAX: Final = 128

_OTHERS: Final = "(others)"  # The tenant of all static identities beyond `IDENTITIES_MAX`.


def _suspected_signals(comparisons: Sequence[Comparison]) -> list[Signal]:
    """Return the signals with any evidence of a fault. Testing the others would waste time."""
    return [
        signal
        for signal in SIGNALS
        if any(_has_evidence(comparison, signal) for comparison in comparisons)
    ]


def _has_evidence(comparison: Comparison, signal: Signal) -> bool:
    if signal == "cold":
        return comparison.latency.cold_calls.mean_slowdown > 1
    return max(comparison.evidence[signal].log_ratios) > 0


def _callers_strength(signal: Signal, tenants: Sequence[Tenant]) -> float:
    """Return the strength of the tenants' joint evidence, or one tenant's if that is more.

    A fault may affect only one tenant, so each is also tested alone. With n such tests, a false
    alarm is up to n times as likely, so log(n) is subtracted from each result.
    """
    strongest = _joint_strength(signal, tenants)
    for tenant in tenants:
        alone = _tenant_strength(signal, tenant) - log(len(tenants))
        strongest = max(strongest, alone)
    return strongest


def _tenant_strength(signal: Signal, tenant: Tenant) -> float:
    """Return the strength of a tenant's evidence. Its identities are tested alone, as above."""
    joint = _joint_strength(signal, [tenant])
    if len(tenant) == 1:
        return joint
    strongest = max(_reporter_strength(signal, comparison) for comparison in tenant)
    return max(joint, strongest - log(len(tenant)))


def _reporter_strength(signal: Signal, comparison: Comparison) -> float:
    only_tenant = [comparison]
    return _joint_strength(signal, [only_tenant])


def _joint_strength(signal: Signal, tenants: Sequence[Tenant]) -> float:
    if signal == "cold":
        comparisons = [comparison for tenant in tenants for comparison in tenant]
        intervals_min = max((comparison.intervals_min for comparison in comparisons), default=0)
        cold_calls = [comparison.latency.cold_calls for comparison in comparisons]
        return cold_strength_of(cold_calls, intervals_min)

    evidence = [[comparison.evidence[signal] for comparison in tenant] for tenant in tenants]
    return strength_of(evidence)


class _Finding(NamedTuple):
    """Evidence that the new version is worse."""

    signal: Signal
    witnesses: tuple[str, ...]  # The identities whose reports show the fault, strongest first.


class Witnesses:
    """The comparisons of all witnesses of one rollout."""

    def __init__(self, plan: RolloutPlan) -> None:
        self._plan = plan
        self.callers: dict[str, Comparison] = {}  # The comparisons by identity.

        # The comparisons of `callers`, grouped by tenant.
        self.tenants: dict[str, list[Comparison]] = {}

        # The providers of the two versions report at different times, so an outage of both can make
        # one look worse in two report intervals. A proof from them therefore needs three.
        self.providers = Comparison(plan, intervals_min=3)
        self._interval = 0  # The report interval in which `update` was last called.
        # Whether a caller has reported the duration of a call to the canary.
        self._has_timing_callers = False
        self.finding: _Finding | None = None  # The proof of a fault, if there is one.

    def add(self, name: str, samples: Sequence[Sample]) -> None:
        """Add the report of an identity, or of ``PROVIDERS``."""
        if name == PROVIDERS:
            self.providers.add(samples)
            return
        self._has_timing_callers |= any(
            sample.is_new and sample.counts.latency for sample in samples
        )
        self._comparison_of(name).add(samples)

    def _comparison_of(self, identity: str) -> Comparison:
        """Find or create a caller's comparison, which is shared beyond ``IDENTITIES_MAX``."""
        tenant = tenant_of(identity)
        if identity in self.callers or len(self.callers) < IDENTITIES_MAX:
            return self._ensure_comparison(identity, tenant)

        is_static = tenant == identity
        shared_name = _OTHERS if is_static else tenant
        return self._ensure_comparison(shared_name, tenant=shared_name)

    def _ensure_comparison(self, name: str, tenant: str) -> Comparison:
        if name not in self.callers:
            self.callers[name] = Comparison(self._plan, intervals_min=2)
            self.tenants.setdefault(tenant, []).append(self.callers[name])
        return self.callers[name]

    def update(self, elapsed_s: float, expected_odds: float, *, has_risen: bool) -> None:
        """Compare the calls that were added since the last update.

        ``expected_odds`` is the ratio of the canary's share to the old version's. ``has_risen`` is
        True while reports can include calls from before a rise of the canary's share.

        Reports can have old calls that the canary had no chance to get: those from before a rise,
        and the requests to providers that bypass the rollout. The canary would then seem to have
        more than its share of the bad calls. In these cases, the comparisons get ``expected_odds``
        as a lower bound for the ratio of new to old calls.
        """
        interval = int(elapsed_s / REPORT_S)
        previous_interval = self._interval
        self._interval = interval

        callers_odds = expected_odds if has_risen else None
        changes = [caller.compare(interval, callers_odds) for caller in self.callers.values()]
        if interval != previous_interval:  # Each provider reports once per interval.
            changes.append(self.providers.compare(interval, expected_odds))
        if any(changes):
            self.finding = self._find(PROOF)

    def begin_step(self) -> None:
        """Let the calls of the next step weigh more than those of the earlier ones."""
        for comparison in self.comparisons:
            comparison.begin_step()

    @property
    def comparisons(self) -> list[Comparison]:
        return [self.providers, *self.callers.values()]

    @property
    def has_callers(self) -> bool:
        return bool(self.callers)

    @property
    def latency_comparisons(self) -> list[Comparison]:
        """The comparisons that judge the latency."""
        return list(self.callers.values()) if self._has_timing_callers else [self.providers]

    @property
    def has_compared_providers(self) -> bool:
        """Whether the providers of both versions have reported."""
        return self.providers.compared_in > 0

    def doubt(self) -> Signal | None:
        """Return a signal in which the evidence points to a fault, even if it is not a proof."""
        if finding := self._find(DOUBT):
            return finding.signal

        latencies = [comparison.latency for comparison in self.latency_comparisons]
        # Instances are slow just after their start, while they are cold. A slow version looks the
        # same, until enough calls to warm instances have shown its final latency.
        is_cold = sum(latency.warm_count for latency in latencies) < COLD_CALLS
        is_slow = any(
            latency.cold_calls.mean_slowdown > DEFAULT_MAX_SLOWDOWN for latency in latencies
        )
        return "cold" if is_cold and is_slow else None

    def suspicion(self) -> Signal | None:
        """Return a signal in which the evidence leans against the canary, however weakly."""
        callers = [comparison.failures for comparison in self.callers.values()]
        if any(failures.is_suspicious for failures in [*callers, self.provider_failures()]):
            return "errors"

        finding = self._find(SUSPICION)
        return finding.signal if finding else None

    def _find(self, threshold: float) -> _Finding | None:
        """Return the first signal whose evidence reaches a strength, with its witnesses."""
        tenants = list(self.tenants.values())
        for signal in _suspected_signals(self.comparisons):
            if _callers_strength(signal, tenants) >= threshold:
                by_caller = {
                    name: _reporter_strength(signal, caller)
                    for name, caller in self.callers.items()
                }
                return _Finding(signal, _ranked_names(by_caller) or self.successful_callers())

            providers_judge = signal == "errors" or not self._has_timing_callers
            if providers_judge and _reporter_strength(signal, self.providers) >= threshold:
                return _Finding(signal, (PROVIDERS,))
        return None

    def provider_failures(self) -> Failures:
        """Return the providers' counts of calls and errors, with the excuses that callers know.

        Suppose that one caller's route fails on both versions. That caller excuses the canary's
        errors. The providers would not, if most of the old version's requests are for other routes
        and succeed. The errors that callers have excused are therefore counted as an outage.
        """
        served = self.providers.failures
        excused = sum(caller.failures.excused_errors for caller in self.callers.values())
        return replace(served, outage_errors=max(served.outage_errors, excused))

    @property
    def good_calls(self) -> int:
        """The callers' successful calls to the new version that were compared with old calls.

        The result is limited to the providers' count, so that a caller cannot invent good calls.
        The providers' count is never used alone, because it may consist of health probes.
        """
        good = sum(caller.good for caller in self.callers.values())
        return min(good, self.providers.good) if self.has_compared_providers else good

    def successful_callers(self) -> tuple[str, ...]:
        """Return the callers that have compared successful calls, the busiest first."""
        return _ranked_names({name: caller.good for name, caller in self.callers.items()})


def _ranked_names(scores: Mapping[str, float]) -> tuple[str, ...]:
    """Return the names with a positive score, beginning with the highest."""
    names = sorted((name for name in scores if scores[name] > 0), key=lambda name: -scores[name])
    return tuple(names[:RULE_ITEMS_MAX])


class _Testimony(NamedTuple):
    """The counts of calls and errors that justify a decision, and the witnesses behind them."""

    failures: Failures
    witnesses: tuple[str, ...]


def failing_witness(witnesses: Witnesses) -> _Testimony | None:
    """Return the counts of the first witness, or group of callers, that shows a fault."""
    by_name = {name: caller.failures for name, caller in witnesses.callers.items()}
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
            errors = {name: by_name[name].new.failed for name in names}
            return _Testimony(total, _ranked_names(errors))

    served = witnesses.provider_failures()
    return _Testimony(served, (PROVIDERS,)) if served.is_fault else None


def failing_total(witnesses: Witnesses) -> _Testimony | None:
    """Return the counts of all callers, or of the providers, if the canary is clearly worse.

    Callers are not tried alone, because one of many can fail its only call by chance.
    """
    called = _total_failures(witnesses.callers.values())
    if called.is_clearly_worse:
        errors = {name: caller.failures.new.failed for name, caller in witnesses.callers.items()}
        return _Testimony(called, _ranked_names(errors))

    served = witnesses.provider_failures()
    return _Testimony(served, (PROVIDERS,)) if served.is_clearly_worse else None


def proven_repair(witnesses: Witnesses) -> _Testimony | None:
    """Return the counts and their witnesses if the canary repairs a mostly failing version."""
    # The tenants that have called the old version decide, or else the providers do. Each tenant is
    # a list with the comparisons of its identities.
    tenants = [tenant for tenant in witnesses.tenants.values() if _total_failures(tenant).old.calls]
    if tenants:
        names = witnesses.successful_callers()
    else:
        tenants = [[witnesses.providers]]
        names = (PROVIDERS,)

    by_tenant = [_total_failures(tenant) for tenant in tenants]
    total = sum(by_tenant, Failures())
    # Most tenants must agree. Otherwise, one tenant could report invented errors of the old
    # version, and have the canary accepted early for everyone.
    agreeing = [failures for failures in by_tenant if failures.old.has_mostly_failed]
    if not total.old.has_mostly_failed or len(agreeing) <= len(tenants) / 2:
        return None

    evidence = [[comparison.old_is_worse for comparison in tenant] for tenant in tenants]
    return _Testimony(total, names) if strength_of(evidence) >= PROOF else None


def _total_failures(comparisons: Iterable[Comparison]) -> Failures:
    return sum((comparison.failures for comparison in comparisons), Failures())
