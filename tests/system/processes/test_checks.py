"""A client cannot direct the health checks of a real cluster at another machine."""

import sys
from pathlib import Path

import msgspec
import pytest

from tests.support.namespaces import run_in_namespace
from tests.system.processes.third_party import COUNT as CHECKS_OF_EACH
from tests.system.processes.third_party import Outcome


@pytest.mark.skipif(sys.platform != "linux", reason="needs network namespaces")
def test_checks_probe_only_the_registering_machine(
    tmp_path: Path,
) -> None:
    result = run_in_namespace("tests.system.processes.third_party", tmp_path)

    assert result.code == 0
    outcome = msgspec.json.decode(result.out, type=Outcome)
    assert outcome.victim_requests == ["/?theirs"]
    refused = {name for name, output in outcome.outputs.items() if "may not connect" in output}
    assert refused == {f"attack-{number}" for number in range(CHECKS_OF_EACH)}
