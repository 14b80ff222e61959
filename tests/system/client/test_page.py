"""Run the examples in docs/integrations/python-client.md and the related pages."""

import os
import re
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.processes import Process, run_process

PAGE = ROOT / "docs/integrations/python-client.md"
BLOCKS = re.findall(r"^```python\n(.*?)^```", PAGE.read_text(), re.MULTILINE | re.DOTALL)


@pytest.fixture
def environment(address: str, tmp_path: Path) -> dict[str, str]:
    return {**os.environ, "WAYPOST": address, "XDG_CACHE_HOME": str(tmp_path)}


@pytest.mark.parametrize("block", BLOCKS, ids=range(len(BLOCKS)))
def test_example_runs_unchanged(block: str, environment: dict[str, str], tmp_path: Path) -> None:
    result = run_process([sys.executable, "-c", block], env=environment, cwd=tmp_path)

    assert result.code == 0, result.err
    assert result.out
    assert "Traceback" not in result.err


def test_all_examples_of_the_page_are_found() -> None:
    assert len(BLOCKS) == 6


def test_example_consumer_calls_the_provider_until_it_drains(
    environment: dict[str, str],
) -> None:
    examples = ROOT / "examples"
    command = [sys.executable, examples / "consumer.py"]
    with Process([sys.executable, examples / "provider.py"], env=environment) as provider:
        instance_id = provider.read_line().split()[0]
        with Process([*command, "1000"], env=environment) as consumer:
            assert consumer.read_line() == f"{instance_id}: hello from process {provider.pid}"

            stopped = provider.stop()

            assert (stopped.code, stopped.out) == (0, "drained: 1 consumers, 0 unconfirmed\n")
            consumer.wait_for_stdout("No instance of hello is registered")
            assert " failed: " not in consumer.out

    assert run_process([*command, "1"], env=environment).code == 0
