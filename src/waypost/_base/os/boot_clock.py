"""A monotonic clock that also counts the time for which the machine sleeps."""

import sys
import time


def boot_clock_s() -> float:
    """Return the clock's time in seconds. All processes of a machine read the same time."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    if sys.platform == "win32":
        return time.monotonic()
    return time.clock_gettime(time.CLOCK_MONOTONIC)  # On macOS, `time.monotonic` skips sleep.
