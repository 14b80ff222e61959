"""Forked workers run every test once, and hide no failure."""

import os
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.processes import Result, run_process

HEADER = """
import contextlib, os, socket, time, pytest

def look_up():
    with contextlib.suppress(OSError):
        socket.gethostbyname("blocked.test")

@pytest.fixture(scope="module")
def broken_teardown():
    yield
    raise ValueError("teardown")
"""
PASSING = "def test_a(): pass\ndef test_b(): pass"


def run_modules(folder: Path, *modules: str) -> Result:
    for at, module in enumerate(modules):
        (folder / f"test_{at}.py").write_text(HEADER + module)
    plugins = "pytest_timeout", "tests.support.network_guard.plugin", "tests.support.forked_workers"
    return run_process(
        [sys.executable, "-m", "pytest", *(f"-p{name}" for name in plugins), "--forks=2", folder],
        cwd=ROOT,
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
    )


def test_every_test_runs_once(tmp_path: Path) -> None:
    result = run_modules(tmp_path, *[PASSING] * 5)

    assert result.code == 0, result
    assert " 10 passed in " in result.out


@pytest.mark.parametrize(
    ("module", "message"),
    [
        ("def test(): assert 1 + 1 == 3", "1 failed, 2 passed"),
        ("def test(): print('output'.upper()); assert False", "-\nOUTPUT\n"),
        ("def test(broken_teardown): pass", "3 passed, 1 error"),
        ("@pytest.mark.timeout(0.1, func_only=True)\ndef test(): time.sleep(60)", "Timeout"),
        ("def test(): look_up()", "3 passed, 1 error"),
        ("look_up()", "lookup of blocked.test"),
        ("def test(): os._exit(0)", "A worker crashed in"),
        ("raise ImportError", "1 error during collection"),
    ],
)
def test_failure_is_reported(tmp_path: Path, module: str, message: str) -> None:
    result = run_modules(tmp_path, PASSING, module)

    assert result.code != 0
    assert message in result.out, result
