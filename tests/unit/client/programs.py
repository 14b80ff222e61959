"""Runs short client programs in a child process."""

import os
import sys
import textwrap

from tests.support.processes import run_process

_PREAMBLE = "from waypost._client.provider import session as _s; _s.VERIFY_AFTER_S = (3_600,)\n"
"""Postpones the connection test, which would warn after 2 s that a registered port is closed."""


def run_python(program: str, *arguments: str) -> str:
    """Run a program, assert that it succeeds without a warning, and return its output."""
    warnings = ["-W", "error", "-W", "ignore::DeprecationWarning"]
    result = run_process(
        [sys.executable, *warnings, "-c", _PREAMBLE + textwrap.dedent(program), *arguments],
        env=os.environ | {"XDG_CACHE_HOME": "/nonexistent-cache"},
    )
    assert (result.code, result.err) == (0, ""), result
    return result.out
