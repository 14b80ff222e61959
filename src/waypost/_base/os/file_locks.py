"""Shared and exclusive locks on a file or on single bytes of it, which end with their process.

Windows differs from POSIX: its locks nest instead of replacing each other, and they block reads and
writes. This module therefore releases a lock before it takes another one on the same byte. Lock
only bytes that hold no data.
"""

import sys
from typing import Final

if sys.platform == "win32":
    import ctypes
    import msvcrt
    from ctypes import wintypes

    _FAIL_IMMEDIATELY: Final = 1
    _EXCLUSIVE: Final = 2
    _LOCK_VIOLATION: Final = 33

    # The byte that represents the whole file. It lies beyond the content, which stays readable.
    _WHOLE_FILE: Final = 1 << 20

    _kernel: Final = ctypes.WinDLL("kernel32", use_last_error=True)

    class _Overlapped(ctypes.Structure):
        _fields_ = (
            ("internal", ctypes.c_void_p * 2),
            ("offset", ctypes.c_uint64),
            ("event", wintypes.HANDLE),
        )

    def _call(function: str, file: int, byte: int, *flags: int) -> bool:
        """Call ``LockFileEx`` or ``UnlockFileEx`` for one byte. Return False after a conflict."""
        handle = wintypes.HANDLE(msvcrt.get_osfhandle(file))
        place = _Overlapped(offset=byte)
        reserved = 0
        length = (1, 0)  # The low and the high 32 bits.
        if getattr(_kernel, function)(handle, *flags, reserved, *length, ctypes.byref(place)):
            return True

        number = ctypes.get_last_error()
        if number != _LOCK_VIOLATION:
            raise ctypes.WinError(number)
        return False

    def try_lock(file: int, *, is_shared: bool = False) -> bool:
        """Lock a file until it is closed. Return False if it has a conflicting lock."""
        kind = 0 if is_shared else _EXCLUSIVE
        return _call("LockFileEx", file, _WHOLE_FILE, kind | _FAIL_IMMEDIATELY)

    def _lock(file: int, byte: int, is_exclusive: bool) -> bool:
        """Wait for a shared lock on a byte, or try for an exclusive one without waiting."""
        flags = (_EXCLUSIVE | _FAIL_IMMEDIATELY) if is_exclusive else 0
        return _call("LockFileEx", file, byte, flags)

    def _unlock(file: int, byte: int) -> None:
        _call("UnlockFileEx", file, byte)

else:
    import fcntl

    def try_lock(file: int, *, is_shared: bool = False) -> bool:
        """Lock a file until it is closed. Return False if it has a conflicting lock."""
        kind = fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX
        try:
            fcntl.flock(file, kind | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    def _lock(file: int, byte: int, is_exclusive: bool) -> bool:
        """Wait for a shared lock on a byte, or try for an exclusive one without waiting."""
        try:
            kind = (fcntl.LOCK_EX | fcntl.LOCK_NB) if is_exclusive else fcntl.LOCK_SH
            fcntl.lockf(file, kind, 1, byte)
        except BlockingIOError, PermissionError:
            return False
        return True

    def _unlock(file: int, byte: int) -> None:
        fcntl.lockf(file, fcntl.LOCK_UN, 1, byte)


class ByteLock:
    """A lock on one byte. Unlike the lock of ``try_lock``, a forked child does not inherit it."""

    def __init__(self, file: int, byte: int) -> None:
        self._file = file
        self._byte = byte

        # The kind of lock that this process holds, or None if it holds none.
        self._is_exclusive: bool | None = None

    def share(self) -> None:
        """Take a shared lock. Block while another process holds an exclusive one."""
        self._take(is_exclusive=False)

    def try_exclusive(self) -> bool:
        """Take an exclusive lock if possible. After a failure, this process holds no lock."""
        return self._take(is_exclusive=True)

    def release(self) -> None:
        if self._is_exclusive is not None:
            _unlock(self._file, self._byte)
            self._is_exclusive = None

    def _take(self, *, is_exclusive: bool) -> bool:
        if self._is_exclusive != is_exclusive:
            self.release()
            if not _lock(self._file, self._byte, is_exclusive):
                return False
            self._is_exclusive = is_exclusive
        return True
