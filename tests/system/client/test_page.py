"""Run the examples in docs/how-to/python-client.md and the related pages."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT

PAGE = ROOT / "docs/how-to/python-client.md"
BLOCKS = re.findall(r"^```python\n(.*?)^```", PAGE.read_text(), re.MULTILINE | re.DOTALL)


@pytest.fixture
def environment(address: str, tmp_path: Path) -> dict[str, str]:
    return {**os.environ, "WAYPOST": address, "XDG_CACHE_HOME": str(tmp_path)}


@pytest.mark.parametrize("block", BLOCKS, ids=range(len(BLOCKS)))
def test_example_runs_unchanged(block: str, environment: dict[str, str], tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", block],
        env=environment,
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )

    assert done.returncode == 0, done.stderr
    assert done.stdout
    assert "Traceback" not in done.stderr


def test_all_examples_of_the_page_are_found() -> None:
    assert len(BLOCKS) == 8


def test_example_consumer_calls_the_provider_until_it_drains(
    environment: dict[str, str],
) -> None:
    provider = subprocess.Popen(
        [sys.executable, ROOT / "examples" / "provider.py"],
        env=environment,
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert provider.stdout is not None
        instance_id = provider.stdout.readline().split()[0]
        consumer = subprocess.Popen(
            [sys.executable, ROOT / "examples" / "consumer.py", "6"],
            env=environment,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert consumer.stdout is not None
        assert consumer.stdout.readline() == f"{instance_id}: hello from process {provider.pid}\n"

        provider.send_signal(signal.SIGTERM)
        assert provider.wait(10) == 0
        assert provider.stdout.readline() == "drained: 1 consumers, 0 unconfirmed\n"

        rest = consumer.communicate(timeout=20)[0]
        assert consumer.returncode == 0
        assert "No instance of hello is registered" in rest
        assert " failed: " not in rest
    finally:
        provider.kill()
        provider.wait(10)
        assert provider.stdout is not None
        provider.stdout.close()
