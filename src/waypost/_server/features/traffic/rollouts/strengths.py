"""Measure how strongly the comparisons of some reporters show one *signal*, or kind of fault.

The *strength* of evidence is the logarithm of a likelihood ratio, so 0 means no evidence either
way. ``evidence`` has the thresholds. A *tenant* is a group of identities that share their limits.

The signal "cold" means that instances are too slow just after their start. Its test, in
``cold_start``, differs from that of all other signals, but has results on the same scale.
"""

from collections.abc import Sequence
from math import log

from waypost._server.features.traffic.rollouts.cold_start import cold_strength_of
from waypost._server.features.traffic.rollouts.comparison import Comparison
from waypost._server.features.traffic.rollouts.joint_evidence import strength_of
from waypost._server.features.traffic.rollouts.signals import SIGNALS, Signal

Tenant = Sequence[Comparison]
"""The comparisons of one tenant, which has one for each of its identities."""


def suspected_signals(comparisons: Sequence[Comparison]) -> list[Signal]:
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


def callers_strength(signal: Signal, tenants: Sequence[Tenant]) -> float:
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
    strongest = max(reporter_strength(signal, comparison) for comparison in tenant)
    return max(joint, strongest - log(len(tenant)))


def reporter_strength(signal: Signal, comparison: Comparison) -> float:
    """Return the strength of the evidence in a single comparison."""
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
