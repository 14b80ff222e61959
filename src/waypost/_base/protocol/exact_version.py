"""Identify the build of Waypost that is running.

Many commits share one release number, so the number alone cannot show that two nodes differ.
"""

import functools
from pathlib import Path
lazy import subprocess

from waypost._base.installation import __version__


@functools.cache
def exact_version() -> str:
    """Return the release number and the Git commit, such as ``1.0.0+g1a2b3c4d``.

    The suffix ``.dirty`` marks uncommitted changes. If the commit is unknown, because the package
    was built from files outside a Git checkout, the result is the release number alone.
    """
    recorded = Path(__file__).with_name("commit.txt")  # setup.py writes this file.
    checkout = Path(__file__).parents[4]
    commit = recorded.read_text().strip() if recorded.exists() else commit_of(checkout)
    return f"{__version__}+g{commit}" if commit else __version__


def commit_of(checkout: Path) -> str:
    """Return the abbreviated commit of a Git checkout, or "" if the directory is not one."""
    if not (checkout / ".git").exists():
        return ""

    command = ["git", "describe", "--always", "--abbrev=8", "--exclude=*", "--dirty=.dirty"]
    try:
        output = subprocess.check_output(command, cwd=checkout, stderr=subprocess.DEVNULL)
    except OSError, subprocess.CalledProcessError:
        return ""
    return output.decode().strip()
