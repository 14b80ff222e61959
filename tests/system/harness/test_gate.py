"""A test is in the gate unless it has a reason."""

import os
import sys
from pathlib import Path

from tests.support.paths import ROOT
from tests.support.processes import Result, run_process


def run_gate(folder: Path, module: str) -> Result:
    (folder / "test_new.py").write_text(
        f"import pytest\nfrom tests.gate import sample\n{module}", "utf-8"
    )
    return run_process(
        [sys.executable, "-m", "pytest", "-ptests.gate", "--no-skips", "-vm", "gate", folder],
        cwd=ROOT,
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
    )


def test_only_a_marker_leaves_the_gate(tmp_path: Path) -> None:
    module = """
def test_new(): pass

@pytest.mark.outside_gate("It needs a mainframe.")
def test_outside(): assert False

@pytest.mark.parametrize("case", sample([1, 2], {1}, "One case suffices."))
def test_sampled(case): assert case == 1
"""

    result = run_gate(tmp_path, module)

    assert result.code == 0, result
    assert " 2 passed, 2 deselected " in result.out


def test_marker_without_a_reason_is_refused(tmp_path: Path) -> None:
    result = run_gate(tmp_path, "@pytest.mark.outside_gate\ndef test_new(): pass")

    assert result.code != 0
    assert "test_new leaves the gate. Give its marker a reason." in result.err


def test_skip_fails_the_gate(tmp_path: Path) -> None:
    result = run_gate(tmp_path, "def test_new(): pytest.skip('needs a mainframe')")

    assert result.code != 0
    assert "The gate must run this" in result.out
