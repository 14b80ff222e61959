"""Finds the cache directory, and reads and writes its files, which other users may reach.

A cache file decides where calls go during an outage, and its checksum only detects damage.
"""

import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

# The directory for Waypost's own files in the cache of a systemd unit, beside the program's files.
_OWN_DIRECTORY: Final = "waypost"

MEMBERS_FILE: Final = "members-{fingerprint}.json"
SUPERSEDED_FILE: Final = "superseded.json"
ORIGINAL_FILE: Final = "original.json"
ELAPSE_FILE: Final = "waypost-elapse"


def open_cache_file(path: Path) -> BinaryIO:
    """Open a file for reading if only this user or root could have written it.

    Raises:
        OSError: The file cannot be opened, or cannot be trusted.
    """
    if not hasattr(os, "geteuid"):  # On Windows, the mode does not show who may write.
        return path.open("rb")

    # Check the open file, because another user could replace the path. A pipe must not block.
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    status = os.fstat(descriptor)
    is_writable_by_others = status.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    is_private = status.st_uid in (0, os.geteuid()) and not is_writable_by_others
    if is_private and stat.S_ISREG(status.st_mode):
        return os.fdopen(descriptor, "rb")
    os.close(descriptor)
    raise PermissionError(
        "Another user could have written the file. Give each user its own cache directory."
    )


def replace_cache_file(path: Path, content: bytes, *, is_durable: bool = False) -> None:
    """Atomically replace a file with one that only this user can read.

    The file is synced only if ``is_durable`` is set.
    """
    temporary = path.with_suffix(f".{os.urandom(8).hex()}.tmp")
    try:
        with open(temporary, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.write(content)
            if is_durable:
                file.flush()
                os.fsync(file.fileno())
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)

    if is_durable:
        directory = os.open(path.parent, os.O_RDONLY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)


def directory_beside(connection_file: Path) -> Path:
    """Return the directory that, if it exists, is the cache for the users of a connection file."""
    return Path(f"{connection_file.absolute()}.cache")


def directory_default(connection_file: Path | None = None) -> Path | None:
    """Return the first of these cache directories that applies, or None if none does.

    1. The directory beside the connection file, if it exists and belongs to this user.
    2. ``waypost`` in ``$XDG_CACHE_HOME``, or in systemd's ``$CACHE_DIRECTORY``.
    3. ``~/.cache/waypost``, if this user can write or create it.
    4. This user's temporary directory.
    """
    if connection_file is not None:
        with suppress(OSError):
            beside = directory_beside(connection_file)
            status = beside.lstat()
            is_own = not hasattr(os, "geteuid") or status.st_uid == os.geteuid()
            if is_own and stat.S_ISDIR(status.st_mode):
                return beside

    xdg_directory = os.environ.get("XDG_CACHE_HOME", "")
    for base in (Path(xdg_directory), unit_directory()):
        if base is not None and base.is_absolute():
            return base / _OWN_DIRECTORY

    with suppress(RuntimeError, OSError):  # A container's user may have no home.
        directory = Path.home() / ".cache" / "waypost"
        ancestors = (directory, *directory.parents)
        existing = next((path for path in ancestors if path.exists()), directory)
        if os.access(existing, os.W_OK | os.X_OK):
            return directory
    return temporary_directory()


def unit_directory() -> Path | None:
    """Return the cache that systemd has given to this process's unit, if any."""
    # The variable may list several directories.
    directory = Path(os.environ.get("CACHE_DIRECTORY", "").partition(os.pathsep)[0])
    return directory if directory.is_absolute() else None


def is_own_entry(entry: Path) -> bool:
    """Return True if an entry of a unit's cache is Waypost's, rather than the program's."""
    names = _OWN_DIRECTORY, SUPERSEDED_FILE, ORIGINAL_FILE, ELAPSE_FILE
    return entry.name in names or entry.match(MEMBERS_FILE.format(fingerprint="*"))


def temporary_directory() -> Path | None:
    """Return the directory for a user without a home. Another user may have taken its name."""
    base = Path(os.environ.get("TMPDIR") or "/tmp")
    get_user_id = getattr(os, "geteuid", None)  # Windows has no user ids.
    return base / f"waypost-{get_user_id()}" if get_user_id else None
