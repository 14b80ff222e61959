"""Run docs/registry.md and the first example of the README, as a new user does."""

import contextlib
import json
import os
import re
import signal
import sys
from pathlib import Path

import pytest

from tests.support.namespaces import private_loopback
from tests.support.paths import ROOT
from tests.support.processes import Process
from waypost.model import MTLS_KEY

PAGE = (ROOT / "docs/registry.md").read_text()


def run_in_shell(commands: list[str], directory: Path) -> list[str]:
    """Run commands until one fails, and return the lines of their output."""
    env = os.environ | {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "PYTEST_ADDOPTS": "-p no:schemathesis -p no:faker",  # They take seconds to load.
        "XDG_CACHE_HOME": str(directory / "cache"),
        "XDG_STATE_HOME": str(directory / "state"),
    }
    env.pop("WAYPOST", None)
    # A server that was stopped by SIGTERM exits with 143.
    lines = (line if line.endswith("&") else f"{line} || [ $? = 143 ]" for line in commands)
    output = directory / "output"
    with (
        private_loopback(),
        output.open("w") as file,
        Process(
            ["bash", "-ec", "\n".join(lines)],
            cwd=directory,
            env=env,
            stdout=file,
            stderr=file,
            start_new_session=True,
        ) as shell,
    ):
        try:
            assert shell.wait(60).code == 0, output.read_text()
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
    return output.read_text().splitlines()


@pytest.mark.timeout(90)
def test_recommended_way_works_on_a_secured_registry(tmp_path: Path) -> None:
    for name, code in re.findall(r'(?s)```python title="(\S+)"\n(.*?)```', PAGE):
        (tmp_path / name).write_text(code)
    commands = re.findall(r"(?m)^\$ (.*)", PAGE)
    commands += [
        "waypost resolve orders > instances",
        "! XDG_CACHE_HOME=$PWD/empty python shop.py 2> without-token",
    ]

    output = run_in_shell(commands, tmp_path)

    assert output.count("tea") == 3, output
    (instance,) = json.loads((tmp_path / "instances").read_text())["instances"]
    assert MTLS_KEY in instance["meta"]
    assert "Unauthenticated" in (tmp_path / "without-token").read_text()


@pytest.mark.timeout(90)
def test_smallest_example_of_the_readme_works(tmp_path: Path) -> None:
    section = (ROOT / "README.md").read_text().split("\n## ")[1]
    for name, code in re.findall(r"(?s) as `(\S+)`:\n\n```python\n(.*?)```", section):
        (tmp_path / name).write_text(code)
    [commands] = re.findall(r"(?s)```sh\npip install .*?\n(.*?)```", section)

    assert "tea" in run_in_shell(commands.splitlines(), tmp_path)


def test_readme_reads_a_setting_under_a_lock(tmp_path: Path) -> None:
    [commands] = re.findall(
        r"```sh\n([^`]*waypost lock [^`]*)```", (ROOT / "README.md").read_text()
    )

    assert "20" in run_in_shell(commands.splitlines(), tmp_path)
