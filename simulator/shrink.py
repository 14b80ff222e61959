"""Shrink a failing plan to the parts that cause the failure.

Irrelevant settings are simplified first. Faults and tasks are then removed by delta debugging.
Random events derive from the seed, so a smaller plan may run differently. The smaller plan is
accepted as long as it violates the same invariant.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import msgspec

from simulator.checkers.minimise import ddmin
from simulator.plan import MS, Plan, Setting
from simulator.run import Outcome, run_plan
from waypost._consensus.core.contract import Ns

ATTEMPTS_MAX: Final = 120
"""Maximum plans to try. Each attempt is a full run, so this limits the time to report a failure."""


def shrink(plan: Plan, invariant: str, *, attempts: int = ATTEMPTS_MAX) -> tuple[Plan, Outcome]:
    """Return the smallest plan found that violates ``invariant``, and its outcome."""
    best: list[tuple[Plan, Outcome]] = []
    left = [attempts]

    def fails(candidate: Plan) -> bool:
        if left[0] <= 0:
            return False
        left[0] -= 1
        outcome = run_plan(candidate)
        if outcome.failure is None or outcome.failure.invariant != invariant:
            return False
        best[:] = [(candidate, outcome)]
        return True

    assert fails(plan), "The plan does not fail, so it cannot be shrunk."
    fails(_until(plan, best[0][1].virtual_ns))
    for simpler in _simpler(plan.setting):
        fails(_with(best[0][0], setting=simpler(best[0][0].setting)))
    for part in ("tasks", "faults", "tasks"):
        _leave_out(best[0][0], part, fails)
    return best[0]


def _leave_out(plan: Plan, part: str, fails: Callable[[Plan], bool]) -> None:
    items: list[Any] = list(getattr(plan, part))
    if items:
        ddmin(items, lambda some: fails(_with(plan, **{part: tuple(some)})))


def _until(plan: Plan, end: Ns) -> Plan:
    """Return the plan without the events scheduled after ``end``."""
    faults = tuple(fault for fault in plan.faults if fault.at <= end)
    return _with(plan, faults=faults, tasks=tuple(task for task in plan.tasks if task.at <= end))


def _with(plan: Plan, **changes: object) -> Plan:
    return msgspec.structs.replace(plan, **changes)


def _simpler(setting: Setting) -> list[Callable[[Setting], Setting]]:
    """Return functions that each simplify a part of the settings."""
    machines = setting.members + setting.spares
    zeros = (0,) * machines
    plain: list[dict[str, object]] = [
        {"real_wal": False, "encodes": False},
        {"loss_ppm": 0, "repeat_ppm": 0},
        {"tail_ppm": 0, "in_order": True, "delay_max": MS},
        {"drift_ppm": zeros, "offset": zeros, "lag": zeros},
        {"sync_max": MS},
        {"snapshot_every": 1_000_000},
        {"heals": "all"},
    ]
    return [partial(_changed, change) for change in plain]


def _changed(change: dict[str, object], setting: Setting) -> Setting:
    return msgspec.structs.replace(setting, **change)
