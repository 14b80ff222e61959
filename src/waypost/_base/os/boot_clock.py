"""A monotonic clock that also counts the time for which the machine sleeps."""

import sys
import time


def boot_clock_s() -> float:
    """Return the clock's time in seconds. All processes of a machine read the same time."""
    if sys.platform == "linux":
        now_s = time.clock_gettime(time.CLOCK_BOOTTIME)
    elif sys.platform == "win32":
        now_s = time.monotonic()
    else:
        now_s = time.clock_gettime(time.CLOCK_MONOTONIC)  # On macOS, `time.monotonic` skips sleep.
    return now_s
