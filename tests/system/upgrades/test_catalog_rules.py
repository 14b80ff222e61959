"""This build computes the same results as a real release from a log of that release's version.

The logs come from the release's own tests of the catalog, so no later edit can change them.
"""

import io
import json
import os
import sys
import tarfile
import tempfile
from pathlib import Path
from typing import Any

import pytest

from tests.support import releases
from tests.support.downloads import cached
from tests.support.processes import Process, run_process

SCRIPT = Path(__file__).with_name("catalog_logs.py")
_SCRIPT_TIMEOUT_S = 240
"""The release's tests take 15 s of CPU time."""
_LIST_COMMANDS = """
import json, typing
from {protocol}.native.commands import Command
print(json.dumps([kind.__name__ for kind in typing.get_args(Command)]))
"""


def logs_of(release: str) -> Path:
    def record(directory: Path) -> None:
        with tempfile.TemporaryDirectory() as checkout:
            archive = io.BytesIO(releases.git(release, "archive", release, "tests", "docs"))
            with tarfile.open(fileobj=archive) as files:
                files.extraction_filter = getattr(tarfile, "data_filter", None)
                files.extractall(checkout)

            env = {"PYTHONPATH": checkout, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
            command = [releases.python(release), "-P", SCRIPT, "record", directory / "logs"]
            result = run_process(
                command, timeout_s=_SCRIPT_TIMEOUT_S, cwd=checkout, env=os.environ | env
            )
            assert result.code == 0, result

    return cached(["catalog logs", release, SCRIPT.read_text()], record) / "logs"


def results_of(process: Process) -> list[list[dict[str, Any]]]:
    result = process.wait(_SCRIPT_TIMEOUT_S)
    assert result.code == 0, result.err
    logs: list[list[dict[str, Any]]] = json.loads(result.out)
    return logs


@pytest.mark.parametrize("release", releases.RELEASES[1:], ids=releases.short)
def test_rules_of_a_released_cluster_version_never_change(release: str) -> None:
    """If this fails, keep the old behavior while ``catalog.version`` is that of the release."""
    old_python = releases.python(release)
    version = releases.cluster_version(release)
    list_commands = _LIST_COMMANDS.format(protocol=releases.protocol_package(release))
    commands = run_process([old_python, "-P", "-c", list_commands]).json
    replay = ["-P", str(SCRIPT), "replay", str(logs_of(release)), str(version)]

    with Process([old_python, *replay]) as old, Process([sys.executable, *replay]) as new:
        expected_logs = results_of(old)
        found_logs = results_of(new)

    applied = set[str]()
    for expected_log, found_log in zip(expected_logs, found_logs, strict=True):
        for expected, found in zip(expected_log, found_log, strict=True):
            assert found == expected
            applied.update(*expected["commands"])
    assert set(commands) - applied == set()
