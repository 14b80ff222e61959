"""Reads the state of other processes, from Linux's /proc (see proc(5)) or else with psutil."""

import os
import sys
from contextlib import suppress

from waypost._os.supervision import parents, status_of

# The indexes of the fields that ``status_of`` returns
_PARENT = 1
_USER_TIME = 11
_SYSTEM_TIME = 12


def descendants() -> list[int]:
    """Return the children of this process, their children, and so on."""
    if sys.platform != "linux":
        import psutil

        return [child.pid for child in psutil.Process().children(recursive=True)]

    parent_of = parents()
    family = [os.getpid()]
    for member in family:  # The list grows during this breadth-first search.
        family.extend(pid for pid, parent in parent_of.items() if parent == member)
    return family[1:]


def is_descendant(pid: int) -> bool:
    """Return True if a Linux process descends from this one."""
    while pid != os.getpid() and (fields := status_of(pid)):
        pid = int(fields[_PARENT])
    return pid == os.getpid()


def cpu_time(pid: int) -> float:
    """Return a number that grows while a process computes, or 0 if it cannot be read."""
    if sys.platform != "linux":
        import psutil

        with suppress(psutil.Error):
            times = psutil.Process(pid).cpu_times()
            return float(times.user + times.system)

    ticks = status_of(pid)[_USER_TIME : _SYSTEM_TIME + 1]  # Empty if the process has exited.
    return sum(map(int, ticks))
