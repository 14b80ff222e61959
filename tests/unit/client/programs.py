"""Runs short client programs in a child process."""

import os
import sys
import textwrap

from tests.support.processes import run_process


def run_python(program: str, *arguments: str) -> str:
    """Run a program, assert that it succeeds without a warning, and return its output."""
    warnings = ["-W", "error", "-W", "ignore::DeprecationWarning"]
    result = run_process(
        [sys.executable, *warnings, "-c", textwrap.dedent(program), *arguments],
        env=os.environ | {"XDG_CACHE_HOME": "/nonexistent-cache"},
    )
    assert (result.code, result.err) == (0, "")
    return result.out
