"""A simulated cluster keeps committing writes while one disk or all disks stay slow."""

from itertools import count

import pytest

from simulator.plan import ENGINES, MS, Engine, generate_plan
from simulator.run import run_plan


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("slow_disks", [1, 3])
def test_three_members_converge_on_slow_disks(engine: Engine, slow_disks: int) -> None:
    plan = next(
        plan
        for plan in (generate_plan(seed, engine) for seed in count())
        if plan.setting.members == 3
        and plan.setting.slow_disks == tuple(range(slow_disks))
        and plan.setting.slow_sync >= 400 * MS
    )

    outcome = run_plan(plan)

    assert outcome.failure is None
    assert outcome.marks["slow sync"]
