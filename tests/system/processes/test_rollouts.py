"""Rollouts with real providers and consumers. See ``rollouts`` for the scenarios."""

from pathlib import Path

import pytest

from tests.support.namespaces import run_in_namespace
from tests.system.processes.rollouts import RUN_S, SCENARIOS


@pytest.mark.prove  # On a busy machine, the wait for the CPU hides a slow version.
@pytest.mark.timeout(RUN_S + 60)
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_outcome_agrees_with_the_simulation(scenario: str, tmp_path: Path) -> None:
    result = run_in_namespace("tests.system.processes.rollouts", scenario, tmp_path)

    print(result.out)
    assert result.code == 0
