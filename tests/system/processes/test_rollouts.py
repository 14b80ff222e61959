from pathlib import Path

import pytest

from tests.system.processes.namespaces import enter


@pytest.mark.prove  # On a busy machine, the wait for the CPU hides a slow version.
@pytest.mark.timeout(400)
@pytest.mark.parametrize("engine", ["raft", "etcd"])
def test_bad_versions_are_rolled_back_and_a_good_one_completes(engine: str, tmp_path: Path) -> None:
    done = enter("tests.system.processes.rollouts", [engine, str(tmp_path)])

    print(done.stdout)
    assert done.returncode == 0
