"""Finds the volumes and temporary paths that a deployed program has lost.

Its unit mounts a folder at each of those paths. Linux detaches such a mount if the mount point is
deleted outside the unit, as by ``rsync --delete``, and moves it if the mount point is renamed.
"""

import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

_MOUNT_TABLE: Final = Path("/proc/self/mountinfo")
"""See proc_pid_mountinfo(5). ``os.path.ismount`` misses a mount within one file system."""
_ESCAPE: Final = re.compile(rb"\\([0-7]{3})")


def lost_paths(folder: Path, paths: Sequence[str]) -> tuple[str, ...]:
    """Return the paths below a folder at which this process sees no usable mount."""
    if not paths:
        return ()

    try:
        is_usable = _mount_points(_MOUNT_TABLE)
    except OSError:
        return ()
    return tuple(path for path in paths if not is_usable.get(os.path.realpath(folder / path)))


def _mount_points(table: Path) -> dict[str, bool]:
    """Read a process's mountinfo, and return whether the source of each mount still exists."""
    points = dict[str, bool]()
    for line in table.read_bytes().splitlines():  # The uppermost mount at a point comes last.
        _, _, _, source, escaped, *_ = line.split(b" ")
        point = os.fsdecode(_ESCAPE.sub(lambda code: bytes([int(code[1], 8)]), escaped))
        points[point] = not source.endswith(b"//deleted")
    return points
