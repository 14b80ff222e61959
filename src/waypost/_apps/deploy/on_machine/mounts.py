"""Gives a running replica the mounts back that a change on its machine has taken away.

Linux detaches a mount in every namespace when its mount point is deleted or replaced. That happens
to a volume with ``rsync --delete``, and to a program's copy of ``.env`` with ``sed -i``. A mount
also stays with its origin when that is moved aside or deleted, as for the restore of a volume.
"""

import os
import re
from pathlib import Path, PurePath
from typing import Final, NamedTuple

from waypost._apps.deploy import systemd_host as host
from waypost._apps.deploy.messages import AcceptedVersion
from waypost._apps.deploy.on_machine.volumes import create_mount_point
from waypost._apps.deploy.systemctl import states_of, systemctl

_BINDING: Final = re.compile(r"^Bind(ReadOnly)?Paths=([^:\n]+):(.+)$", re.MULTILINE)


class _Mount(NamedTuple):
    origin: Path
    path: Path
    is_writable: bool


class Repair(NamedTuple):
    """The work that a replica has needed."""

    paths: list[str]  # The lost volumes and temporary paths, relative to its release folder.
    is_restarted: bool


def is_uprooted(root: Path, unit: str, accepted: AcceptedVersion, data_folder: PurePath) -> bool:
    """Return True if a replica still uses a release or data folder that has been replaced.

    No mount helps then, because the process has its working directory or its files there.
    """
    process = _process_of(root, unit)
    has_release = _is_same(process / "cwd", Path(accepted.folder))

    # That folder is its own mount point. Without the mount, the process sees it read-only.
    data = _seen_by(process, data_folder)
    has_data = _is_same(data, Path(data_folder)) and os.access(data, os.W_OK)

    is_rooted = has_release and (has_data or not accepted.has_data)
    return not is_rooted and _is_running(process)


def repair(root: Path, unit_file: Path, accepted: AcceptedVersion) -> Repair:
    """Mount what a replica has lost, and restart it if systemd cannot do that."""
    unit = unit_file.name
    process = _process_of(root, unit)
    lost = [mount for mount in _mounts_in(unit_file) if _is_lost(process, mount)]
    if not _is_running(process):  # Its next start mounts everything.
        return Repair([], is_restarted=False)

    folder = Path(accepted.folder)
    paths = [str(mount.path.relative_to(folder)) for mount in lost if mount.is_writable]
    for path in paths:
        create_mount_point(folder, path)

    # A program with data has read its variables long ago, and its restart is an outage.
    missing = [mount for mount in lost if not _bind(unit, mount)]
    needs_restart = any(mount.is_writable or not accepted.has_data for mount in missing)
    if needs_restart:
        systemctl("try-restart", [unit], check=False)  # The deploy later checks the result.
    return Repair(paths, is_restarted=needs_restart)


def _mounts_in(unit_file: Path) -> list[_Mount]:
    bindings = _BINDING.findall(unit_file.read_text())
    return [_Mount(Path(origin), Path(path), not read_only) for read_only, origin, path in bindings]


def _is_lost(process: Path, mount: _Mount) -> bool:
    view = _seen_by(process, mount.path.resolve())
    if mount.is_writable:
        return not _is_same(view, mount.origin)

    # The replica may have an earlier copy of the file, which is as good.
    return _is_same(view, mount.path)


def _process_of(root: Path, unit: str) -> Path:
    return root / "proc" / str(states_of([unit])[unit].main_pid)


def _is_running(process: Path) -> bool:
    return (process / "root").exists()


def _seen_by(process: Path, path: PurePath) -> Path:
    return process / "root" / path.relative_to("/")


def _is_same(first: Path, second: Path) -> bool:
    try:
        return first.samefile(second)
    except OSError:
        return False


def _bind(unit: str, mount: _Mount) -> bool:
    """Mount a path in a running unit, and return True on success. That needs systemd 248."""
    options = () if mount.is_writable else ("--read-only",)
    command = "systemctl", "bind", *options, "--", unit, mount.origin, mount.path
    return host.run(*command, check=False).returncode == 0
