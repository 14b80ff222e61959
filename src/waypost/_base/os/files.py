"""The file system calls that differ between Linux, macOS and Windows.

Windows has no reads and writes at an offset, so they move the file's position there. A descriptor
must therefore not be used by two threads at the same time.
"""

import errno
import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

File = int  # The handle of an open file.

# The size of one read. macOS and Windows reject reads of 2 GiB or more.
_READ_BYTES_MAX: Final = 1 << 30

if sys.platform == "win32":
    import ctypes
    import msvcrt
    from ctypes import wintypes

    # The numbers are from the documentation of CreateFileW.
    _READ = 0x80000000
    _WRITE = 0x40000000
    _SHARE_ALL = 7
    _BACKUP_SEMANTICS = 0x02000000
    _CREATE_NEW = 1
    _OPEN_EXISTING = 3
    _OPEN_ALWAYS = 4
    _DISPOSITIONS: Final = {
        os.O_CREAT | os.O_EXCL: _CREATE_NEW,
        0: _OPEN_EXISTING,
        os.O_CREAT: _OPEN_ALWAYS,
    }
    _kernel = ctypes.WinDLL("kernel32", use_last_error=True)
    _create_file = _kernel.CreateFileW
    _create_file.restype = wintypes.HANDLE
    _create_file.argtypes = (
        wintypes.LPCWSTR,  # lpFileName
        wintypes.DWORD,  # dwDesiredAccess
        wintypes.DWORD,  # dwShareMode
        wintypes.LPVOID,  # lpSecurityAttributes
        wintypes.DWORD,  # dwCreationDisposition
        wintypes.DWORD,  # dwFlagsAndAttributes
        wintypes.HANDLE,  # hTemplateFile
    )

    def open_file(path: str | Path, flags: int, dir_fd: File | None = None) -> File:
        """Open a file in binary mode. Unlike ``os.open``, allow renaming it while it is open."""
        assert dir_fd is None, "Windows has no paths that are relative to a descriptor."
        access = _READ | _WRITE if flags & os.O_RDWR else _READ
        disposition = _DISPOSITIONS[flags & (os.O_CREAT | os.O_EXCL)]
        name = os.fspath(path)
        handle = _create_file(name, access, _SHARE_ALL, None, disposition, _BACKUP_SEMANTICS, None)
        if handle == wintypes.HANDLE(-1).value:
            error = ctypes.WinError(ctypes.get_last_error())
            error.filename = name
            raise error
        return msvcrt.open_osfhandle(handle, os.O_NOINHERIT)

    def open_directory(path: str | Path) -> File:
        """Open a directory with write access, which Windows requires for ``sync_file``.

        etcd syncs its directories in the same way (``OpenDir`` in its package ``fileutil``).
        """
        return open_file(path, os.O_RDWR)

    def _read(file: File, size: int, offset: int) -> bytes:
        os.lseek(file, offset, os.SEEK_SET)
        return os.read(file, size)

    def _write(file: File, buffers: Sequence[bytes | memoryview], offset: int) -> int:
        os.lseek(file, offset, os.SEEK_SET)
        return os.write(file, b"".join(buffers))

    def sync_file(file: File, *, is_directory: bool = False) -> None:  # noqa: ARG001
        """Make the content and size of a file, or the names in a directory, durable."""
        os.fsync(file)

else:
    import fcntl

    def open_file(path: str | Path, flags: int, dir_fd: File | None = None) -> File:
        """Open a file. A new file is accessible only to its owner."""
        return os.open(path, flags, 0o600, dir_fd=dir_fd)

    def open_directory(path: str | Path) -> File:
        """Open a directory for ``sync_file``."""
        return os.open(path, os.O_RDONLY | os.O_DIRECTORY)

    _read = os.pread

    def _write(file: File, buffers: Sequence[bytes | memoryview], offset: int) -> int:
        if hasattr(os, "pwritev"):  # macOS has it since version 11.
            return os.pwritev(file, buffers, offset)
        return os.pwrite(file, b"".join(buffers), offset)

    def sync_file(file: File, *, is_directory: bool = False) -> None:
        """Make the content and size of a file, or the names in a directory, durable."""
        # On macOS, fsync leaves the data in the drive's cache (see fsync(2)).
        if (full_sync := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
            try:
                fcntl.fcntl(file, full_sync)
            except OSError as error:
                if error.errno != errno.ENOTSUP:  # Network file systems offer only fsync.
                    raise
            else:
                return

        sync = os.fsync if is_directory else getattr(os, "fdatasync", os.fsync)
        sync(file)


def read_at(file: File, offset: int, size: int) -> bytes:
    """Read ``size`` bytes at ``offset``, retrying short reads until the file ends."""
    parts: list[bytes] = []
    while size > 0 and (part := _read(file, min(size, _READ_BYTES_MAX), offset)):
        parts.append(part)
        offset += len(part)
        size -= len(part)
    return parts[0] if len(parts) == 1 else b"".join(parts)


def write_at(file: File, buffers: Sequence[bytes | memoryview], offset: int) -> int:
    """Write the buffers at ``offset``, continuing after any partial write. Return their size."""
    size = sum(map(len, buffers))
    done = _write(file, buffers, offset)

    if done < size:
        rest = memoryview(b"".join(buffers))
        while done < size:
            count = _write(file, (rest[done:],), offset + done)
            if not count:
                raise OSError(errno.EIO, "The write made no progress")
            done += count
    return size


def sync_to_disk(path: Path) -> None:
    """Make the content of a file, or the names in a directory, durable."""
    is_directory = path.is_dir()
    file = open_directory(path) if is_directory else open_file(path, os.O_RDWR)
    try:
        sync_file(file, is_directory=is_directory)
    finally:
        os.close(file)


def create_directory(path: Path, mode: int = 0o700) -> None:
    """Create a directory and its missing ancestors, so that they survive a power failure.

    Syncing the files in a new directory does not make the directory's own name durable. The
    ancestors get the default mode. An existing directory is left unchanged.
    """
    if path.is_dir():
        return
    if path.parent != path and not path.parent.exists():
        create_directory(path.parent, 0o777)
    path.mkdir(mode, exist_ok=True)
    with suppress(PermissionError):  # A parent can be writable without being readable.
        sync_to_disk(path.parent)
