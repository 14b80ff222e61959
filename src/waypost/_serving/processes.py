"""Reads the state of other processes, from Linux's /proc (see proc(5)) or else with psutil."""

import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

_PARENT, _USER_TIME, _SYSTEM_TIME = 1, 11, 12
_PROC: Final = Path("/proc")


def parents() -> dict[int, int]:
    """Return the parent of each process. The result is empty without /proc."""
    pids = [int(each.name) for each in _PROC.glob("[0-9]*")]
    return {pid: int(fields[_PARENT]) for pid in pids if (fields := _status_of(pid))}


def descendants() -> list[int]:
    """Return the children of this process, their children, and so on."""
    if sys.platform != "linux":
        import psutil

        return [each.pid for each in psutil.Process().children(recursive=True)]
    parent_of, family = parents(), [os.getpid()]
    for member in family:
        family.extend(pid for pid, parent in parent_of.items() if parent == member)
    return family[1:]


def is_descendant(pid: int) -> bool:
    """Return True if a Linux process descends from this one."""
    while pid != os.getpid() and (fields := _status_of(pid)):
        pid = int(fields[_PARENT])
    return pid == os.getpid()


def cpu_time(pid: int) -> float:
    """Return a number that grows while a process computes, or 0 if it cannot be read."""
    if sys.platform != "linux":
        import psutil

        with suppress(psutil.Error):
            return sum(psutil.Process(pid).cpu_times()[:2])
    return sum(map(int, _status_of(pid)[_USER_TIME : _SYSTEM_TIME + 1]))


def _status_of(pid: int) -> list[bytes]:
    """Return the fields that follow the name of a process, or none if it has exited."""
    try:
        return (_PROC / f"{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except OSError:
        return []
