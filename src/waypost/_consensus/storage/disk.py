"""The file operations that the storage layer needs, and their file system implementation.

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
import fcntl
import os
from collections.abc import Callable, Sequence
from typing import Protocol, TypeVar

from waypost.errors import Invalid

_T = TypeVar("_T")

File = int
"""The handle of an open file."""

LOCK_NAME = "lock"
NO_ROOM = (errno.ENOSPC, errno.EDQUOT, errno.EROFS)
"""The errors of a file system that is out of space or inodes, or that is mounted read-only."""
_BUFFERS_MAX = 1024  # The buffer limit of one pwritev call (IOV_MAX on Linux and macOS).
_ZEROS = bytes(1 << 20)
_RESERVE = 16
"""The number of file descriptors reserved for storage.

Without a reserve, client connections could use up all descriptors. A small number is enough,
because only a few storage files are open at a time.
"""
_FULLFSYNC: int | None = getattr(fcntl, "F_FULLFSYNC", None)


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

    def close(self, file: File) -> None:
        """Close a file."""
        ...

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

    def unlink(self, name: str) -> None:
        """Delete a file."""
        ...

    def sync_names(self) -> None:
        """Make all file creations, renames and deletions durable."""
        ...


class RealDisk:
    """A directory of the real file system, locked against other processes."""

    def __init__(self, root: str | os.PathLike[str]) -> None:
        self.root = os.fspath(root)
        os.makedirs(self.root, mode=0o700, exist_ok=True)
        self._dir = os.open(self.root, os.O_RDONLY | os.O_DIRECTORY)
        try:
            self._lock = _lock(self.root, self._dir)
        except BaseException:
            os.close(self._dir)
            raise
        self._reserve: list[File] = []
        self._keep_reserve()

    def _keep_reserve(self) -> None:
        with contextlib.suppress(OSError):  # Ignore the error if the process is out of descriptors.
            while len(self._reserve) < _RESERVE:
                self._reserve.append(os.dup(self._dir))

    def _with_a_file(self, work: Callable[[], _T]) -> _T:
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

    def shut(self) -> None:
        """Close the directory and release its lock."""
        while self._reserve:
            os.close(self._reserve.pop())
        os.close(self._lock)
        os.close(self._dir)

    def names(self) -> list[str]:
        """Return the names of all files except the lock, sorted."""
        names = self._with_a_file(lambda: os.listdir(self._dir))
        self._keep_reserve()
        return sorted(name for name in names if name != LOCK_NAME)

    def create(self, name: str, size: int) -> File:
        """Create a file and preallocate its space. If that fails, no file is left behind."""
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        file = self._with_a_file(lambda: os.open(name, flags, 0o600, dir_fd=self._dir))
        try:
            if size:
                _reserve(file, size)
        except OSError:
            os.close(file)
            os.unlink(name, dir_fd=self._dir)
            raise
        return file

    def open(self, name: str) -> File:
        """Open a file and evict its cached pages, so that reads come from the device."""
        file = self._with_a_file(lambda: _open(name, os.O_RDWR, self._dir))
        if hasattr(os, "posix_fadvise"):
            os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
        return file

    def close(self, file: File) -> None:
        os.close(file)
        self._keep_reserve()

    def read(self, file: File, offset: int, size: int) -> bytes:
        """Read ``size`` bytes at ``offset``, or fewer if the file ends first."""
        return read_at(file, offset, size)

    def write(self, file: File, buffers: Sequence[bytes | memoryview], offset: int) -> None:
        """Write the buffers with ``pwritev``, continuing after any partial write."""
        for start in range(0, len(buffers), _BUFFERS_MAX):
            some = buffers[start : start + _BUFFERS_MAX]
            size = sum(map(len, some))
            done = os.pwritev(file, some, offset)
            if done < size:
                rest = memoryview(b"".join(some))
                while done < size:
                    count = os.pwrite(file, rest[done:], offset + done)
                    if not count:
                        raise OSError(errno.EIO, "The write made no progress")
                    done += count
            offset += size

    def sync(self, file: File) -> None:
        """Flush a file to disk with ``fdatasync``.

        On macOS, use ``F_FULLFSYNC`` instead, which also flushes the drive's cache.
        """
        if _FULLFSYNC is None:
            os.fdatasync(file)
        else:
            fcntl.fcntl(file, _FULLFSYNC)

    def rename(self, old: str, new: str) -> None:
        os.rename(old, new, src_dir_fd=self._dir, dst_dir_fd=self._dir)

    def unlink(self, name: str) -> None:
        os.unlink(name, dir_fd=self._dir)

    def sync_names(self) -> None:
        os.fsync(self._dir)


def discard(disk: Disk, name: str) -> None:
    """Delete a file that is no longer needed, unless the file system cannot be changed."""
    try:
        disk.unlink(name)
    except OSError as error:
        if error.errno not in NO_ROOM:
            raise


def read_at(file: File, offset: int, size: int) -> bytes:
    """Read ``size`` bytes at ``offset``, retrying short reads until the file ends."""
    parts: list[bytes] = []
    while size > 0 and (part := os.pread(file, min(size, 1 << 30), offset)):
        parts.append(part)
        offset += len(part)
        size -= len(part)
    return parts[0] if len(parts) == 1 else b"".join(parts)


def _reserve(file: File, size: int) -> None:
    """Preallocate disk space for the file, so that later writes cannot run out of space."""
    if hasattr(os, "posix_fallocate"):
        try:
            os.posix_fallocate(file, 0, size)
        except OSError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.EINVAL):
                raise
        else:
            return
    for offset in range(0, size, len(_ZEROS)):
        os.pwrite(file, _ZEROS[: size - offset], offset)


def _open(name: str, flags: int, directory: File) -> File:
    """Open a file with ``flags``, or only for reading if it cannot be written."""
    try:
        return os.open(name, flags | os.O_CLOEXEC, 0o600, dir_fd=directory)
    except OSError as error:
        if error.errno not in (*NO_ROOM, errno.EACCES):
            raise
        return os.open(name, os.O_RDONLY | os.O_CLOEXEC, dir_fd=directory)


def _lock(root: str, directory: File) -> File:
    """Lock the directory. Raise ``Invalid`` if another process holds the lock."""
    file = _open(LOCK_NAME, os.O_RDWR | os.O_CREAT, directory)
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        holder = os.pread(file, 32, 0).decode("ascii", "replace").strip() or "unknown"
        os.close(file)
        raise Invalid(
            f"The data directory {root} is in use by process {holder}. Stop that process, or use "
            "a separate directory for this node.",
            field="data directory",
        ) from None
    except BaseException:
        os.close(file)
        raise
    with contextlib.suppress(OSError):  # The process id only improves the message above.
        os.ftruncate(file, os.pwrite(file, f"{os.getpid()}\n".encode(), 0))
    return file
