"""The versions, plans and reports that several simulations of rollouts use."""

from dataclasses import replace

from tests.unit.server.features.rollouts.simulation import NEW, OLD, Consumer, Run, Version
from waypost._base.protocol.reports.traffic import Counts, InstanceCounts, bucket_of
from waypost._base.protocol.routing.rollout_plan import RolloutPlan
from waypost._server.features.rollouts.witnesses import PROVIDERS

GOOD = Version(replicas=2)
FAILING, SLOW = replace(GOOD, errors=0.2), replace(GOOD, slower=5)
HOOKED = Version(has_hook=True)
SILENT = [Consumer(lost_reports=1)]

FAST = bucket_of(1_000_000)


def two_steps(hold_s: int) -> RolloutPlan:
    return RolloutPlan(steps=(50, 100), hold_ms=hold_s * 1000)


SHORT = two_steps(20)


def quick(calls: int, *, overdue: int = 0, **statuses: int) -> Counts:
    labeled = {status.removeprefix("http_"): count for status, count in statuses.items()}
    return Counts(calls, 0, {FAST: calls} if calls else {}, sum(labeled.values()), overdue, labeled)


def fixed(new: Counts, old: Counts, identity: str = "shop") -> Consumer:
    return Consumer(identity, invents={NEW: new, OLD: old})


def after_reports(*reports: tuple[str, Counts, Counts]) -> Run:
    """Return a run in which each witness has reported once on the new and the old version."""
    run = Run(consumers=[Consumer(name, 0) for name, _, _ in reports], plan=SHORT).until(1)
    for name, new, old in reports:
        rows = [InstanceCounts("", NEW, new), InstanceCounts("", OLD, old)]
        run.progress.add(name, rows, "provider" if name == PROVIDERS else "python")
    return run
