"""Copies the part of a release's folder that a program's user can read.

This runs as root, and the release may belong to another user, who can change it meanwhile. Each
entry is therefore opened relative to its parent without following a link, and is judged by the open
file. A symbolic link is copied as a link, which the program follows with its own rights.
"""

import errno
import os
import shutil
import stat
import struct
import sys
from collections.abc import Collection
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final, NamedTuple, Self
lazy import grp
lazy import pwd

# The tag, the permissions and the id of an entry in Linux's access control lists.
_ACL_ENTRY: Final = struct.Struct("<HHI")

_ACL_HEADER_BYTES: Final = 4
_NAMED_USER: Final = 0x02
_OWNING_GROUP: Final = 0x04
_NAMED_GROUP: Final = 0x08


class Reader(NamedTuple):
    """The ids with which a program runs."""

    uid: int | None
    gids: Collection[int]

    @classmethod
    def of(cls, user: str, groups: Collection[str]) -> Self:
        """Look up a user with further groups. An unknown name gives no rights."""
        if sys.platform == "win32":
            raise NotImplementedError

        uid = None
        gids = set[int]()
        with suppress(KeyError):
            account = pwd.getpwnam(user)
            uid = account.pw_uid
            gids.update(os.getgrouplist(user, account.pw_gid))
        for group in groups:
            with suppress(KeyError):
                gids.add(grp.getgrnam(group).gr_gid)
        return cls(uid, gids)

    def may(self, descriptor: int, access: int) -> bool:
        """Return True if Linux would grant an access, such as ``os.R_OK``, to an open file."""
        status = os.fstat(descriptor)
        mode = status.st_mode
        if status.st_uid == self.uid:
            return mode >> 6 & access == access

        # With an access control list, the group's bits are the mask for its entries.
        mask = mode >> 3 & 0o7
        entries = _acl_of(descriptor) or [(_OWNING_GROUP, mask, 0)]
        of_user = [bits for tag, bits, who in entries if (tag, who) == (_NAMED_USER, self.uid)]
        of_groups = [
            bits
            for tag, bits, who in entries
            if (tag == _OWNING_GROUP and status.st_gid in self.gids)
            or (tag == _NAMED_GROUP and who in self.gids)
        ]
        if matching := of_user or of_groups:
            return any(bits & mask & access == access for bits in matching)
        return mode & access == access


def copy_readable(release: Path, path: str, reader: Reader, target: Path | None) -> list[str]:
    """Copy what a reader can read of a release's folder, and return the paths that are left out.

    Args:
        release: The release's folder.
        path: The folder to copy, relative to the release. If it is missing, nothing is copied.
        reader: The program that gets the copy.
        target: An empty folder that only root can reach, or None to copy nothing.
    """
    with ExitStack() as stack:
        folder = _open(stack, str(release), None)
        is_reachable = True
        for name in path.split("/"):
            if name not in os.listdir(folder):  # noqa: PTH208
                return []
            is_reachable = is_reachable and reader.may(folder, os.X_OK)
            folder = _open(stack, name, folder)

        if not is_reachable:
            return [f"{path}/"] if os.listdir(folder) else []  # noqa: PTH208
        return _copy_folder(folder, path, reader, target)


def _copy_folder(folder: int, path: str, reader: Reader, target: Path | None) -> list[str]:
    """Fill ``target``. It stays empty if the reader cannot both list and enter the folder."""
    names = sorted(os.listdir(folder))
    left_out = list[str]()
    if reader.may(folder, os.R_OK | os.X_OK):
        for name in names:
            copy = target / name if target else None
            left_out += _copy_entry(folder, name, f"{path}/{name}", reader, copy)
    elif names:
        left_out.append(f"{path}/")

    if target:
        _copy_attributes(os.fstat(folder), target)
    return left_out


def _copy_entry(folder: int, name: str, path: str, reader: Reader, copy: Path | None) -> list[str]:
    mode = os.lstat(name, dir_fd=folder).st_mode
    if stat.S_ISLNK(mode):
        if copy:
            copy.symlink_to(os.readlink(name, dir_fd=folder))
        return []
    if not (stat.S_ISDIR(mode) or stat.S_ISREG(mode)):  # Opening a device can have effects.
        return [path]

    with ExitStack() as stack:
        opened = _open(stack, name, folder)
        status = os.fstat(opened)
        if stat.S_ISDIR(status.st_mode):
            if copy:
                copy.mkdir()
            return _copy_folder(opened, path, reader, copy)

        if not (stat.S_ISREG(status.st_mode) and reader.may(opened, os.R_OK)):
            return [path]
        if copy:
            with open(opened, "rb", closefd=False) as original, copy.open("xb") as file:
                shutil.copyfileobj(original, file)
            _copy_attributes(status, copy)
        return []


def _open(stack: ExitStack, name: str, folder: int | None) -> int:
    if sys.platform == "win32":
        raise NotImplementedError

    descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=folder)
    stack.callback(os.close, descriptor)
    return descriptor


def _copy_attributes(status: os.stat_result, copy: Path) -> None:
    """Keep the times and the mode, but let only the owner write."""
    # New folders would inherit a setgid bit, which RestrictSUIDSGID forbids a program to copy.
    mode = status.st_mode & 0o755 | 0o600
    is_executable = stat.S_ISDIR(status.st_mode) or mode & 0o111
    copy.chmod(mode | 0o100 if is_executable else mode)
    os.utime(copy, ns=(status.st_atime_ns, status.st_mtime_ns))


def _acl_of(descriptor: int) -> list[tuple[int, int, int]]:
    if sys.platform != "linux":
        return []

    try:
        data = os.getxattr(descriptor, "system.posix_acl_access")
    except OSError as error:
        if error.errno in (errno.ENODATA, errno.ENOTSUP):
            return []
        raise
    return list(_ACL_ENTRY.iter_unpack(data[_ACL_HEADER_BYTES:]))
