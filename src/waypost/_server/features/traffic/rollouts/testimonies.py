"""Judge a canary, the new version in a rollout, by the witnesses' plain counts of errors.

A *witness* is a caller, or all providers together. These judgments cover the cases in which one
version fails most of its calls. ``Failures`` has the exact rules.

- ``failing_witness``: some witness has made several calls to the canary, and most have failed.
- ``failing_total``: most of all calls to the canary have failed, even if there was only one. This
  is weaker evidence, so it is used only for the verdict at the end of the last step.
- ``proven_repair``: the old version fails most of its calls, and the canary is better.
"""

from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from waypost._server.features.traffic.rollouts.comparison import Comparison
from waypost._server.features.traffic.rollouts.evidence import PROOF
from waypost._server.features.traffic.rollouts.failures import Failures
from waypost._server.features.traffic.rollouts.joint_evidence import strength_of
from waypost._server.features.traffic.rollouts.witnesses import PROVIDERS, Witnesses, ranked_names
from waypost._server.tenants import tenant_of


class Testimony(NamedTuple):
    """The counts of calls and errors that justify a decision, and the witnesses behind them."""

    failures: Failures
    witnesses: tuple[str, ...]


def failing_witness(witnesses: Witnesses) -> Testimony | None:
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
            errors = {name: by_name[name].errors for name in names}
            return Testimony(total, ranked_names(errors))

    served = witnesses.provider_failures()
    return Testimony(served, (PROVIDERS,)) if served.is_fault else None


def failing_total(witnesses: Witnesses) -> Testimony | None:
    """Return the counts of all callers, or of the providers, if the canary is clearly worse.

    Callers are not tried alone, because one of many can fail its only call by chance.
    """
    called = _total_failures(witnesses.callers.values())
    if called.is_clearly_worse:
        errors = {name: caller.failures.errors for name, caller in witnesses.callers.items()}
        return Testimony(called, ranked_names(errors))

    served = witnesses.provider_failures()
    return Testimony(served, (PROVIDERS,)) if served.is_clearly_worse else None


def proven_repair(witnesses: Witnesses) -> Testimony | None:
    """Return the counts and their witnesses if the canary repairs a mostly failing version."""
    # The tenants that have called the old version decide, or else the providers do. Each tenant is
    # a list with the comparisons of its identities.
    tenants = [tenant for tenant in witnesses.tenants.values() if _total_failures(tenant).old_calls]
    if tenants:
        names = witnesses.successful_callers()
    else:
        tenants = [[witnesses.providers]]
        names = (PROVIDERS,)

    by_tenant = [_total_failures(tenant) for tenant in tenants]
    total = sum(by_tenant, Failures())
    # Most tenants must agree. Otherwise, one tenant could report invented errors of the old
    # version, and have the canary accepted early for everyone.
    agreeing = [failures for failures in by_tenant if failures.has_old_mostly_failed]
    if not total.has_old_mostly_failed or len(agreeing) <= len(tenants) / 2:
        return None

    evidence = [[comparison.old_is_worse for comparison in tenant] for tenant in tenants]
    return Testimony(total, names) if strength_of(evidence) >= PROOF else None


def _total_failures(comparisons: Iterable[Comparison]) -> Failures:
    return sum((comparison.failures for comparison in comparisons), Failures())
