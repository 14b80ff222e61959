"""The file operations that the storage layer needs, and their file system implementations.

A disk is one flat directory with these semantics:

* A file's content and length are durable only after ``sync``, and file names only after
  ``sync_names``.
* Bytes that were never written read as zeros, and a read past the end of a file is short.
* An operation either completes or raises ``OSError``.
* If ``sync`` fails, the unwritten pages are permanently lost even though they may still be readable
  (Rebello et al., "Can Applications Recover from fsync Failures?", ATC 2020). The caller must then
  exit the process.

Multiple threads may use a disk concurrently, as long as they use different files.
"""

import contextlib
import errno
import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Protocol

from waypost._base.os.file_locks import try_lock
from waypost._base.os.files import (
    File,
    create_directory,
    open_directory,
    open_file,
    read_at,
    sync_file,
    write_at,
)
from waypost.errors import Invalid

LOCK_NAME = "lock"

# The errors of a file system that is out of space or inodes, or that is mounted read-only.
NO_ROOM = (errno.ENOSPC, errno.EDQUOT, errno.EROFS)

_BUFFERS_MAX = 1024  # The buffer limit of one pwritev call (IOV_MAX on Linux and macOS).
_ZEROS = bytes(1 << 20)

# The number of file descriptors reserved for storage. Without a reserve, client connections could
# use up all descriptors. A small number is enough, because only a few storage files are open at a
# time.
_RESERVE = 16


class Disk(Protocol):
    """The file operations on one flat directory."""

    def names(self) -> list[str]:
        """Return the names of all files, sorted."""
        ...

    def create(self, name: str, size: int) -> File:
        """Create a zero-filled file of ``size`` bytes, and preallocate its disk space."""
        ...

    def open(self, name: str) -> File:
        """Open a file, bypassing previously cached pages where possible."""
        ...

    def close(self, file: File) -> None: ...

    def read(self, file: File, offset: int, size: int) -> bytes:
        """Read ``size`` bytes at ``offset``, or fewer if the file ends first."""
        ...

    def write(self, file: File, buffers: Sequence[bytes | memoryview], offset: int) -> None:
        """Write the buffers consecutively, starting at ``offset``."""
        ...

    def sync(self, file: File) -> None:
        """Flush the file's contents and size to disk."""
        ...

    def rename(self, old: str, new: str) -> None:
        """Rename a file, and replace any file that has the new name."""
        ...

    def unlink(self, name: str) -> None: ...

    def sync_names(self) -> None:
        """Make all file creations, renames and deletions durable."""
        ...


class RealDisk:
    """A directory of the real file system, locked against other processes."""

    def __init__(self, root: str | os.PathLike[str]) -> None:
        self.root = os.fspath(root)
        create_directory(Path(self.root))
        self._dir = open_directory(self.root)

        # Files are opened relative to the directory's descriptor, so they stay in this directory
        # even if it is moved or another one takes its path. Windows does not support that, so
        # there each name gets the directory's absolute path as a prefix.
        self._dir_fd: File | None = self._dir
        self._prefix = ""
        if sys.platform == "win32":
            self._dir_fd = None
            self._prefix = os.path.join(os.path.abspath(self.root), "")

        try:
            self._lock = _lock(self.root, self._open(LOCK_NAME, os.O_RDWR | os.O_CREAT))
        except BaseException:
            os.close(self._dir)
            raise

        # Spare descriptors, which `_with_a_file` closes if the process has no others left.
        self._reserve: list[File] = []

        self._keep_reserve()

    def _keep_reserve(self) -> None:
        """Refill the reserve of descriptors as far as possible."""
        with contextlib.suppress(OSError):  # Ignore the error if the process is out of descriptors.
            while len(self._reserve) < _RESERVE:
                self._reserve.append(os.dup(self._dir))

    def _with_a_file[T](self, work: Callable[[], T]) -> T:
        """Call ``work``, which opens a file.

        If the process is out of file descriptors, close one of the reserved descriptors and retry.
        """
        while True:
            try:
                return work()
            except OSError as error:
                if error.errno != errno.EMFILE or not self._reserve:
                    raise
                os.close(self._reserve.pop())

    def _open(self, name: str, flags: int) -> File:
        """Open a file with ``flags``, or only for reading if it cannot be written."""
        try:
            return open_file(self._prefix + name, flags, self._dir_fd)
        except OSError as error:
            if error.errno not in (*NO_ROOM, errno.EACCES):
                raise
            return open_file(self._prefix + name, os.O_RDONLY, self._dir_fd)

    def shut(self) -> None:
        """Close the directory and release its lock."""
        while self._reserve:
            os.close(self._reserve.pop())
        os.close(self._lock)
        os.close(self._dir)

    def names(self) -> list[str]:
        """Return the names of all files except the lock, sorted."""
        names = self._with_a_file(lambda: os.listdir(self._prefix or self._dir))
        self._keep_reserve()
        return sorted(name for name in names if name != LOCK_NAME)

    def create(self, name: str, size: int) -> File:
        """Create a file and preallocate its space. If that fails, no file is left behind."""
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL
        file = self._with_a_file(lambda: open_file(self._prefix + name, flags, self._dir_fd))
        try:
            if size:
                _preallocate(file, size)
        except OSError:
            os.close(file)
            os.unlink(self._prefix + name, dir_fd=self._dir_fd)
            raise
        return file

    def open(self, name: str) -> File:
        """Open a file and evict its cached pages, so that reads come from the device."""
        file = self._with_a_file(lambda: self._open(name, os.O_RDWR))
        if hasattr(os, "posix_fadvise"):
            os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
        return file

    def close(self, file: File) -> None:
        os.close(file)
        self._keep_reserve()

    def read(self, file: File, offset: int, size: int) -> bytes:
        return read_at(file, offset, size)

    def write(self, file: File, buffers: Sequence[bytes | memoryview], offset: int) -> None:
        for start in range(0, len(buffers), _BUFFERS_MAX):
            offset += write_at(file, buffers[start : start + _BUFFERS_MAX], offset)

    def sync(self, file: File) -> None:
        sync_file(file)

    def rename(self, old: str, new: str) -> None:
        folder = self._dir_fd
        os.replace(self._prefix + old, self._prefix + new, src_dir_fd=folder, dst_dir_fd=folder)

    def unlink(self, name: str) -> None:
        os.unlink(self._prefix + name, dir_fd=self._dir_fd)

    def sync_names(self) -> None:
        sync_file(self._dir, is_directory=True)


def discard(disk: Disk, name: str) -> None:
    """Delete a file that is no longer needed, unless the file system cannot be changed."""
    try:
        disk.unlink(name)
    except OSError as error:
        if error.errno not in NO_ROOM:
            raise


def _preallocate(file: File, size: int) -> None:
    """Preallocate disk space for the file, so that later writes cannot run out of space."""
    if hasattr(os, "posix_fallocate"):
        try:
            os.posix_fallocate(file, 0, size)
        except OSError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.EINVAL):
                raise
        else:
            return

    # The system or the file system cannot preallocate, so write zeros instead.
    for offset in range(0, size, len(_ZEROS)):
        write_at(file, (_ZEROS[: size - offset],), offset)


def _lock(root: str, file: File) -> File:
    """Lock the directory's lock file. Raise ``Invalid`` if another process holds the lock."""
    try:
        if not try_lock(file):
            raise Invalid(
                f"The data directory {root} is in use by process {lock_holder(file)}. Stop that "
                "process, or use a separate directory for this node.",
                field="data directory",
            )
    except BaseException:
        os.close(file)
        raise

    with contextlib.suppress(OSError):  # The process id only improves the message above.
        pid_line = f"{os.getpid()}\n".encode()
        size = write_at(file, (pid_line,), offset=0)
        os.ftruncate(file, size)
    return file


def lock_holder(file: File) -> str:
    """Return the process id in a lock file."""
    return read_at(file, 0, 32).decode("ascii", "replace").strip() or "unknown"


class ReadOnlyDisk:
    """A view of the data directory of a stopped or running node, on which writes raise an error.

    The view takes no lock, so files that a running node is writing may be incomplete. Recovery
    normally deletes temporary files left by a crash, but this view only hides them.
    """

    def __init__(self, root: str | os.PathLike[str]) -> None:
        self._root = Path(root)
        self._removed: set[str] = set()

    def names(self) -> list[str]:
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
        return read_at(file, offset, size)

    def write(self, file: File, buffers: Sequence[bytes | memoryview], offset: int) -> None:  # noqa: ARG002
        raise _refusal(str(file))

    def sync(self, file: File) -> None:
        raise _refusal(str(file))

    def rename(self, old: str, new: str) -> None:  # noqa: ARG002
        raise _refusal(old)

    def unlink(self, name: str) -> None:
        self._removed.add(name)

    def sync_names(self) -> None:
        """Do nothing, because this disk never changes any file."""


def _refusal(name: str) -> OSError:
    return OSError(errno.EROFS, os.strerror(errno.EROFS), name)
