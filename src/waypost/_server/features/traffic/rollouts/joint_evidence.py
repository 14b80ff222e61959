"""Combine the evidence of several reporters against a new version into one strength.

Each reporter has an ``Evidence``, with one *log ratio* for each *alternative*, which is a
hypothesis about how much worse the new version is (see ``evidence``). Reporters are grouped by
*tenant*, which is a group of identities that share their limits.

The reporters' log ratios are added up, which assumes that they are independent. But a single
*event*, such as a pause of one instance, shows in the reports of all callers at once. An event may
therefore count only as much as one report interval of one reporter can, which is ``gain_max``. For
example, if ``gain_max`` is 4.5 and three callers each gain 3 in the same interval, the joint log
ratio is 4.5 and not 9.
"""

from collections import defaultdict
from collections.abc import Sequence
from math import exp, log

from waypost._server.features.traffic.rollouts.evidence import LOG_RATIO_MIN, TIMES_WORSE, Evidence

TenantEvidence = Sequence[Evidence]
"""The evidence of each of a tenant's reporters."""


def strength_of(tenants: Sequence[TenantEvidence]) -> float:
    """Return the logarithm of the mean of the joint likelihood ratios of all alternatives."""
    if not tenants:
        return 0.0

    alternatives = range(len(TIMES_WORSE))
    log_ratios = [_joint_log_ratio(tenants, alternative) for alternative in alternatives]
    highest = max(log_ratios)  # It is factored out, so that ``exp`` cannot overflow.
    scaled_mean = sum(exp(log_ratio - highest) for log_ratio in log_ratios) / len(log_ratios)
    return highest + log(scaled_mean)


def _joint_log_ratio(tenants: Sequence[TenantEvidence], alternative: int) -> float:
    """Add up all log ratios for one alternative, and discount the largest event."""
    total = sum(_tenant_log_ratio(tenant, alternative) for tenant in tenants)
    gain_max = tenants[0][0].gain_max  # All evidence that is combined has the same limit.
    if total <= gain_max:
        return total

    overcounted = max(0, _largest_event(tenants, alternative) - gain_max)
    return max(gain_max, total - overcounted)


def _tenant_log_ratio(tenant: TenantEvidence, alternative: int) -> float:
    """Add up a tenant's log ratios. The floor limits how far it can outweigh other tenants."""
    return max(sum(evidence.log_ratios[alternative] for evidence in tenant), LOG_RATIO_MIN)


def _largest_event(tenants: Sequence[TenantEvidence], alternative: int) -> float:
    """Return the most that one event may have added to the log ratios of all tenants together."""
    joint_gains = defaultdict[int, float](float)
    for tenant in tenants:
        # An event is discounted by at most what the tenant has contributed. Otherwise, one tenant
        # could remove evidence that the others have added.
        contributed = max(_tenant_log_ratio(tenant, alternative), 0)
        for interval, gain in _gains_by_event(tenant, alternative).items():
            joint_gains[interval] += min(gain, contributed)
    return max(joint_gains.values())


def _gains_by_event(tenant: TenantEvidence, alternative: int) -> dict[int, float]:
    """Return what each possible event has added for a tenant, by the event's last interval.

    Only each reporter's *peak* is known, which is the interval in which it has gained most. The
    reports of one event arrive in two adjacent intervals, so a peak in interval 7 may belong to an
    event that ends in interval 7 or 8.
    """
    gains = defaultdict[int, float](float)
    for evidence in tenant:
        peak = evidence.peaks[alternative]
        gains[peak.interval] += peak.gain
        gains[peak.interval + 1] += peak.gain
    return gains
