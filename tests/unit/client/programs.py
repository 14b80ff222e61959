"""Runs short client programs in a child process."""

import os
import subprocess
import sys
import textwrap


def run_python(program: str, *arguments: str) -> str:
    """Run a program, assert that it succeeds without a warning, and return its output."""
    warnings = ["-W", "error", "-W", "ignore::DeprecationWarning"]
    done = subprocess.run(
        [sys.executable, *warnings, "-c", textwrap.dedent(program), *arguments],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        env={**os.environ, "XDG_CACHE_HOME": "/nonexistent-cache"},
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout
