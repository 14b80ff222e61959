"""A cluster keeps working on slow machines. See ``slow_machines`` for the steps."""

from pathlib import Path

import pytest

from tests.system.processes.namespaces import enter


@pytest.mark.prove
@pytest.mark.skipif(not Path("/dev/net/tun").exists(), reason="the delay needs tap devices")
@pytest.mark.parametrize("engine", ["raft", "paxos"])
def test_writes_succeed_and_providers_stay_although_everything_is_slow(
    engine: str, tmp_path: Path
) -> None:
    done = enter("tests.system.processes.slow_machines", [engine, str(tmp_path)])

    assert done.returncode == 0, done.stdout
