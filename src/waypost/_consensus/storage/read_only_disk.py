"""A read-only view of the data directory of a stopped or running node.

The view takes no lock, so files that a running node is writing may be incomplete. Recovery normally
deletes temporary files left by a crash, but this view only hides them.
"""

import errno
import os
from collections.abc import Sequence
from pathlib import Path

from waypost._consensus.storage.disk import LOCK_NAME, lock_holder
from waypost._consensus.storage.files import File, open_file, read_at
from waypost._os.file_locks import try_lock


class ReadOnlyDisk:
    """A ``Disk`` that never modifies files. Writes raise an error, and ``unlink`` is simulated."""

    def __init__(self, root: str | os.PathLike[str]) -> None:
        self._root = Path(root)
        self._removed: set[str] = set()

    def names(self) -> list[str]:
        """Return the sorted file names, except the lock file and files passed to ``unlink``."""
        names = {path.name for path in self._root.iterdir() if path.is_file()}
        return sorted(names - self._removed - {LOCK_NAME})

    def bytes_of(self, name: str) -> int:
        return (self._root / name).stat().st_size

    def holder(self) -> str:
        """Return the id of the process that has locked the directory, or "" if none has."""
        try:
            with (self._root / LOCK_NAME).open("rb") as lock:
                is_free = try_lock(lock.fileno(), is_shared=True)
                return "" if is_free else lock_holder(lock.fileno())
        except OSError:
            return ""

    def create(self, name: str, size: int) -> File:  # noqa: ARG002
        raise _refusal(name)

    def open(self, name: str) -> File:
        return open_file(self._root / name, os.O_RDONLY)

    def close(self, file: File) -> None:
        os.close(file)

    def read(self, file: File, offset: int, size: int) -> bytes:
        """Read ``size`` bytes at ``offset``, or fewer if the file ends first."""
        return read_at(file, offset, size)

    def write(self, file: File, buffers: Sequence[bytes | memoryview], offset: int) -> None:  # noqa: ARG002
        raise _refusal(str(file))

    def sync(self, file: File) -> None:
        raise _refusal(str(file))

    def rename(self, old: str, new: str) -> None:  # noqa: ARG002
        raise _refusal(old)

    def unlink(self, name: str) -> None:
        """Hide a file from ``names`` without deleting it."""
        self._removed.add(name)

    def sync_names(self) -> None:
        """Do nothing, because this disk never changes any file."""


def _refusal(name: str) -> OSError:
    return OSError(errno.EROFS, os.strerror(errno.EROFS), name)
