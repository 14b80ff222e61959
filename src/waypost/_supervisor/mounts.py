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
        mounted = _mount_points(_MOUNT_TABLE.read_bytes())
    except OSError:
        return ()
    return tuple(path for path in paths if os.path.realpath(folder / path) not in mounted)


def _mount_points(table: bytes) -> set[str]:
    """Return the mount points whose uppermost mount shows a folder that still exists."""
    points = set[str]()
    for line in table.splitlines():
        _, _, _, source, escaped, *_ = line.split(b" ")
        point = os.fsdecode(_ESCAPE.sub(lambda code: bytes([int(code[1], 8)]), escaped))
        if source.endswith(b"//deleted"):
            points.discard(point)
        else:
            points.add(point)
    return points
