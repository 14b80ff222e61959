"""A cluster keeps working on slow machines. See ``slow_machines`` for the steps."""

from pathlib import Path

import pytest

from tests.support.namespaces import run_in_namespace


@pytest.mark.prove
@pytest.mark.timeout(400)
@pytest.mark.skipif(not Path("/dev/net/tun").exists(), reason="the delay needs tap devices")
@pytest.mark.parametrize("engine", ["raft", "paxos"])
def test_failover_keeps_providers_on_slow_machines(engine: str, tmp_path: Path) -> None:
    result = run_in_namespace("tests.system.processes.slow_machines", engine, tmp_path)

    assert result.code == 0, result.out
