"""Rollouts with real providers and consumers. See ``rollouts`` for the scenarios."""

from pathlib import Path

import pytest

from tests.support.namespaces import run_in_namespace
from tests.system.processes.rollouts import RUN_S, SCENARIOS

ON_ETCD = "failing", "leader-killed", "registry-stopped"


@pytest.mark.prove  # On a busy machine, the wait for the CPU hides a slow version.
@pytest.mark.timeout(RUN_S + 60)
@pytest.mark.parametrize(
    ("scenario", "engine"),
    [*((name, "raft") for name in SCENARIOS), *((name, "etcd") for name in ON_ETCD)],
)
def test_outcome_agrees_with_the_simulation(scenario: str, engine: str, tmp_path: Path) -> None:
    result = run_in_namespace("tests.system.processes.rollouts", scenario, engine, tmp_path)

    print(result.out)
    assert result.code == 0
