"""Paste the section "Try it on one machine" of a guide into a shell, and print its output.

python -m tests.system.procedures.one_machine PAGE DIRECTORY
"""

import math
import os
import sys
from pathlib import Path

from tests.support.processes import run_process
from tests.system.procedures.guides import blocks

HEADING = "Try it on one machine"


def main(page: str, directory: str) -> int:
    environment = {key: value for key, value in os.environ.items() if "WAYPOST" not in key} | {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "TMPDIR": directory,
        "XDG_CACHE_HOME": directory,
    }
    command = ["bash", "-e", "-o", "pipefail", "-c", blocks(HEADING, pages=[page])]
    return run_process(
        command,
        cwd=directory,
        env=environment,
        own_group=True,
        stdout=None,
        stderr=None,
        timeout_s=math.inf,
    ).code


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
