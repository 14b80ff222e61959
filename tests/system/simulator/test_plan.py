"""Tests for generating a run's settings, faults and workload from a seed."""

from collections import Counter
from typing import get_args

import pytest

from simulator.plan import ENGINES, LEADER, MS, FaultKind, generate_plan


def test_plan_is_determined_by_its_seed() -> None:
    assert generate_plan(5, "raft") == generate_plan(5, "raft")
    assert generate_plan(5, "raft") != generate_plan(6, "raft")


def test_engines_get_the_same_faults_and_workload() -> None:
    for seed in range(20):
        raft, paxos = (generate_plan(seed, engine) for engine in ENGINES)
        assert (raft.faults, raft.tasks, raft.horizon) == (paxos.faults, paxos.tasks, paxos.horizon)


@pytest.mark.parametrize("seed", range(50))
def test_plan_refers_only_to_existing_machines_and_clients(seed: int) -> None:
    plan = generate_plan(seed, "raft")
    setting = plan.setting
    machines = range(setting.members + setting.spares)
    assert len(setting.drift_ppm) == len(setting.offset) == len(setting.lag) == len(machines)
    for fault in plan.faults:
        assert fault.machine == LEADER or fault.machine in machines
        assert fault.other in machines
        assert 0 < fault.at < plan.horizon
        assert 5 * MS <= fault.span <= 1_300 * MS
    for task in plan.tasks:
        assert task.client in range(setting.clients)
        assert task.machine in machines
    assert list(plan.faults) == sorted(plan.faults, key=lambda fault: fault.at)


def test_seeds_use_subsets_that_cover_all_fault_kinds() -> None:
    kinds = [Counter(f.kind for f in generate_plan(seed, "raft").faults) for seed in range(300)]
    total = Counter[str]()
    for counts in kinds:
        total.update(counts)
        assert len(counts) < 20
    assert set(total) == set(get_args(FaultKind))
