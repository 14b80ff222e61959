"""Gives a running replica the mounts back that an edit of its release folder has taken away.

Linux detaches a mount in every namespace when its mount point is deleted or replaced. That happens
to a volume with ``rsync --delete``, and to a program's copy of ``.env`` with ``sed -i``.
"""

import re
from pathlib import Path
from typing import Final, NamedTuple

from waypost._deploy import systemd_host as host
from waypost._deploy.messages import AcceptedVersion
from waypost._deploy.on_machine.volumes import create_mount_point
from waypost._deploy.systemctl import states_of, systemctl
from waypost._os.mounts import mount_points

_BINDING: Final = re.compile(r"^Bind(ReadOnly)?Paths=([^:\n]+):(.+)$", re.MULTILINE)


class _Mount(NamedTuple):
    source: str
    path: Path
    is_writable: bool


class Repair(NamedTuple):
    """The work that a replica has needed."""

    paths: list[str]
    """The volumes and temporary paths that it had lost, relative to its release folder."""
    is_restarted: bool


def repair(root: Path, unit_file: Path, accepted: AcceptedVersion) -> Repair:
    """Mount what a replica has lost, and restart it if that does not suffice."""
    unit = unit_file.name
    folder = Path(accepted.folder)
    process = root / "proc" / str(states_of([unit])[unit].main_pid)
    try:
        lost = _lost_mounts(process, unit_file)
        # A folder that was deleted and copied again leaves the process in the deleted one.
        is_homeless = bool(lost) and (process / "cwd").readlink() != folder
    except (FileNotFoundError, ProcessLookupError):  # Its next start mounts everything.
        return Repair([], is_restarted=False)

    paths = [str(mount.path.relative_to(folder)) for mount in lost if mount.is_writable]
    for path in paths:
        create_mount_point(folder, path)

    missing = lost if is_homeless else [mount for mount in lost if not _bind(unit, mount)]

    # A program with data has read its variables long ago, and its restart is an outage.
    needs_restart = any(mount.is_writable or not accepted.has_data for mount in missing)
    if needs_restart:
        systemctl("try-restart", [unit], check=False)  # The deploy later checks the result.
    return Repair(paths, is_restarted=needs_restart)


def _lost_mounts(process: Path, unit_file: Path) -> list[_Mount]:
    mounted = mount_points(process / "mountinfo")

    lost = list[_Mount]()
    for read_only, source, target in _BINDING.findall(unit_file.read_text()):
        path = Path(target)
        point = str(path.resolve())
        # A deleted file stays readable, but nothing can be written into a deleted folder.
        is_lost = (path.exists() and point not in mounted) if read_only else not mounted.get(point)
        if is_lost:
            lost.append(_Mount(source, path, is_writable=not read_only))
    return lost


def _bind(unit: str, mount: _Mount) -> bool:
    """Mount a path in a running unit, and return True on success. That needs systemd 248."""
    options = () if mount.is_writable else ("--read-only",)
    command = "systemctl", "bind", *options, "--", unit, mount.source, mount.path
    return host.run(*command, check=False).returncode == 0
