"""Tells whether a job's timer or 'systemctl start' has started its unit.

From version 252, systemd sets $TRIGGER_UNIT for a timer's run. Version 252.38 also keeps it for the
later starts by hand, so the timer's stamp file decides those: systemd touches it at each elapse.

Invariant: Any doubt counts as the timer, because a run by hand does not check the ``claims``.
"""

import os
import re
import time
from pathlib import Path
from typing import Final

from waypost._apps.file.schedules import next_times, systemd_analyze
from waypost._base.os.cache_files import ELAPSE_FILE, replace_cache_file, unit_directory

STAMPS: Final = Path("/var/lib/systemd/timers")

_TRIGGER_VERSION: Final = 252


def is_started_by_hand(schedule: str, stamps: Path = STAMPS) -> bool:
    """Return True if no timer has started this unit. Call it once in each run."""
    timer = os.environ.get("TRIGGER_UNIT")
    if timer is None:
        return "INVOCATION_ID" in os.environ and _systemd_version() >= _TRIGGER_VERSION

    directory = unit_directory()
    if directory is None:
        return False

    file = directory / ELAPSE_FILE
    try:
        elapsed_s = (stamps / f"stamp-{timer}").stat().st_mtime
        elapse = f"{timer} {elapsed_s}".encode()
        if not file.exists() or file.read_bytes() != elapse:
            replace_cache_file(file, elapse)
            return False
    except OSError:
        return False

    # An earlier run has handled this elapse, unless systemd has failed to touch the stamp since.
    times = next_times(schedule, elapsed_s)
    return times[0] > time.time() if times else False


def _systemd_version() -> int:
    version = re.match(r"systemd (\d+)", systemd_analyze("--version"))
    return int(version[1]) if version else 0
