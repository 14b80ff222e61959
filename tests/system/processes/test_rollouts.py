"""Rollouts with real providers and consumers. See ``rollouts`` for the steps."""

from pathlib import Path

import pytest

from tests.support.namespaces import run_in_namespace


@pytest.mark.prove  # On a busy machine, the wait for the CPU hides a slow version.
@pytest.mark.timeout(400)
@pytest.mark.parametrize("engine", ["raft", "etcd"])
def test_bad_versions_roll_back_and_good_version_completes(engine: str, tmp_path: Path) -> None:
    result = run_in_namespace("tests.system.processes.rollouts", engine, tmp_path)

    print(result.out)
    assert result.code == 0
