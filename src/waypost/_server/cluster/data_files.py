"""Check the names, types and permissions of the files in a data directory before a node uses it.

The module that reads a file checks its content. The faults that are common to all files are found
here, so that each of them produces one error that names the file and the fix.
"""

import errno
import os
import stat
import sys
from collections.abc import Iterator
from contextlib import suppress
from fnmatch import fnmatch
from itertools import islice
from pathlib import Path
from typing import Final

from waypost._consensus.storage.disk import LOCK_NAME
from waypost._server.cluster.directory_identity import IDENTITY, unreadable_identity
from waypost._server.pki.node_keys import KEYS
from waypost._server.registry.audit.trail import FOLDER as AUDIT
from waypost.errors import CorruptData, Invalid, StorageFailed

_LOG_AND_SNAPSHOTS: Final = ("wal-*.log", "snap-*.snap")
_FILES: Final = (
    *_LOG_AND_SNAPSHOTS,
    "wal-*.tmp",
    "snap-*.tmp",
    "newest-wal-*",
    f"{IDENTITY}*",
    LOCK_NAME,
)
"""The name patterns of the files at the top of a data directory."""
_FOLDER_FILES: Final = {
    KEYS: ("*-secret", "staged-*", "node.pem"),
    AUDIT: ("*.jsonl",),
    f"{AUDIT}/access": ("*.jsonl",),
}
"""The name patterns of the files in each subdirectory."""
_NO_FILE_TYPE: Final = 0
"""A file mode that is neither a directory nor a regular file."""
_BAD_LINK_ERRORS: Final = errno.ELOOP, errno.ENOTDIR, errno.EACCES, errno.ENAMETOOLONG
"""The errors of a link that leads nowhere. Any other error of ``stat`` may pass by itself."""
_SEARCHED_MAX: Final = 10_000
"""The number of files searched for another registry, so that a large tree cannot delay a start."""


def check_data_files(data_dir: str) -> None:
    """Check that the files of a data directory can be opened, or that it may be created.

    Raises:
        CorruptData: A file has the wrong type or permissions, or the identity file is missing.
        Invalid: The directory is new, and is inside or around another data directory.
        StorageFailed: The system cannot examine a file at the moment.
    """
    root = Path(data_dir)
    if not os.path.lexists(root / IDENTITY):
        check_not_nested(root)
    if not root.is_dir():
        return

    _check(root, root, is_folder=True)
    for path in _matching(root, _FILES):
        _check(root, path, is_folder=False)

    for folder, patterns in _FOLDER_FILES.items():
        if os.path.lexists(root / folder):
            _check(root, root / folder, is_folder=True)
            for path in _matching(root / folder, patterns):
                _check(root, path, is_folder=False)

    if any(_matching(root, _LOG_AND_SNAPSHOTS)) and not (root / IDENTITY).exists():
        raise unreadable_identity(data_dir, "it is missing")


def check_not_nested(new: Path) -> None:
    """Raise ``Invalid`` if a new data directory would be inside or around an existing one.

    Such a path is usually meant to be the existing one, whose clients would find an empty registry.
    """
    root = Path(os.path.realpath(new))
    for other in (*root.parents, *islice(_descendants(root), _SEARCHED_MAX)):
        if _is_data_dir(other):
            raise Invalid(
                f"Cannot create a registry in {new}, because {other} already holds the data of "
                f"one. Use {other} to keep that registry, or choose a directory that is neither "
                "inside nor around it.",
                field="data directory",
            )


def _descendants(root: Path) -> Iterator[Path]:
    """Yield the paths below a directory, nearest first."""
    folders = [root]
    for folder in folders:  # The loop also visits the folders that it appends.
        with suppress(OSError):  # A volume's lost+found is not readable.
            for path in folder.iterdir():
                yield path
                if not path.is_symlink() and path.is_dir():
                    folders.append(path)


def _is_data_dir(path: Path) -> bool:
    with suppress(OSError):
        # Other programs also name a file identity.json.
        return (path / IDENTITY).exists() and any(_matching(path, (*_LOG_AND_SNAPSHOTS, LOCK_NAME)))
    return False


def _matching(folder: Path, patterns: tuple[str, ...]) -> Iterator[Path]:
    for path in sorted(folder.iterdir()):
        if any(fnmatch(path.name, pattern) for pattern in patterns):
            yield path


def _check(root: Path, path: Path, *, is_folder: bool) -> None:
    """Raise ``CorruptData`` if a path has the wrong type, or if this process may not use it."""
    try:
        mode = path.stat().st_mode
    except FileNotFoundError:
        if not path.is_symlink():
            return  # A node that is still running here has deleted the file.
        mode = _NO_FILE_TYPE  # The link is broken.
    except OSError as error:
        if error.errno not in _BAD_LINK_ERRORS:
            raise StorageFailed(
                f"Cannot examine {path} ({error.strerror}). Check the disk and the free memory, "
                "and restart the node."
            ) from error
        mode = _NO_FILE_TYPE

    has_right_type = stat.S_ISDIR(mode) if is_folder else stat.S_ISREG(mode)
    if not has_right_type:
        raise CorruptData(
            f"{path} is not a {'directory' if is_folder else 'regular file'}. Move it away, and "
            "restore the original from a backup if you have one."
        )

    _check_permissions(root, path, is_folder=is_folder)


def _check_permissions(root: Path, path: Path, *, is_folder: bool) -> None:
    """Raise ``CorruptData`` unless this process may read a file, or use a directory."""
    if sys.platform == "win32":  # There, os.access ignores the permissions.
        return

    needs = (os.R_OK | os.X_OK) if is_folder else os.R_OK
    # A node can serve reads from a read-only file system, which no permission would make writable.
    if is_folder and not os.statvfs(path).f_flag & os.ST_RDONLY:
        needs |= os.W_OK
    if os.access(path, needs):
        return

    owner = _user_name(path.stat().st_uid)
    user = _user_name(os.geteuid())
    if owner != user:
        raise CorruptData(
            f"{path} belongs to the user {owner}, but this node runs as {user}. Run "
            f"'chown -R {user} {root}' as root."
        )
    raise CorruptData(
        f"The permissions of {path} do not allow this node to use it. Run "
        f"'chmod {700 if is_folder else 600} {path}'."
    )


def _user_name(uid: int) -> str:
    import pwd  # Only available on Unix.

    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:  # The user of a container often has no name.
        return str(uid)
