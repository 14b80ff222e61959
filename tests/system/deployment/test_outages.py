"""One pair of faults on each engine. ``make prove`` runs all faults, and many more pairs."""

import sys
from pathlib import Path

import pytest

from tests.system.deployment.command import main

pytestmark = [
    pytest.mark.outside_gate("The whole deployment needs both cores for itself."),
    pytest.mark.timeout(600),
    pytest.mark.needs("agent", "xds"),
    pytest.mark.skipif(sys.platform != "linux", reason="needs network namespaces"),
]


@pytest.mark.parametrize(
    ("engine", "faults"),
    [("raft", "stable-version-cut+canary-rolled-back"), ("etcd", "etcd-down+consumer-restart")],
)
def test_consumers_are_no_worse_off_than_the_control(
    engine: str, faults: str, tmp_path: Path
) -> None:
    assert main(["--engine", engine, "--quick", "--logs", str(tmp_path), faults]) == 0
