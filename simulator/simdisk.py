"""A deterministic in-memory disk that can simulate power loss and I/O errors.

It follows the ALICE model (Pillai et al., OSDI 2014) with 512-byte sectors. On power loss, each
unsynced sector is independently preserved, lost or torn at a multiple of 8 bytes. Each file name
change since the last ``sync_names`` is independently preserved or lost. After a failed ``sync``,
the unsynced sectors remain readable but are never written (ATC 2020).

All random decisions come from the function passed to ``crash``.
"""

import errno as errnos
import os
from collections.abc import Callable, Sequence

from waypost._base.os.files import File

SECTOR = 512

Choose = Callable[[int], int]
"""``choose(n)`` returns a number from 0 to n-1, like ``random.Random(seed).randrange``."""


class PowerLost(BaseException):
    """Raised when power is lost during a call. Only the test may catch it."""


class _Inode:
    """A file's cached content, durable content and dirty sectors."""

    def __init__(self, size: int) -> None:
        self.data = bytearray()  # The bytes written so far. The rest of the file is zeros.
        self.size = size
        self.durable = bytearray()
        self.durable_size = 0
        self.unsynced: dict[int, None] = {}  # Sector numbers, in a deterministic order.
        self.size_is_synced = False

    def read(self, offset: int, size: int) -> bytes:
        end = min(offset + size, self.size)
        if end <= offset:
            return b""
        return bytes(self.data[offset:end]).ljust(end - offset, b"\0")

    def write(self, offset: int, data: bytes) -> None:
        end = offset + len(data)
        _put(self.data, offset, data)
        if end > self.size:
            self.size = end
            self.size_is_synced = False
        for sector in range(offset // SECTOR, -(-end // SECTOR)):
            self.unsynced[sector] = None

    def sync(self) -> None:
        for sector in self.unsynced:
            start = sector * SECTOR
            _put(self.durable, start, bytes(self.data[start : start + SECTOR]))
        self.unsynced.clear()
        self.durable_size = self.size
        self.size_is_synced = True

    def lose_power(self, choose: Choose) -> None:
        for sector in self.unsynced:
            start = sector * SECTOR
            new = bytes(self.data[start : start + SECTOR]).ljust(SECTOR, b"\0")
            old = bytes(self.durable[start : start + SECTOR]).ljust(SECTOR, b"\0")
            match choose(4):
                case 0:
                    _put(self.durable, start, new)
                case 1:
                    pass
                case side:
                    cut = 8 * (1 + choose(SECTOR // 8 - 1))
                    torn = new[:cut] + old[cut:] if side == 2 else old[:cut] + new[cut:]
                    _put(self.durable, start, torn)
        if not self.size_is_synced and choose(2):
            self.durable_size = self.size
        self.size_is_synced = True
        self.size = self.durable_size
        del self.durable[self.size :]
        self.unsynced.clear()
        self.data = bytearray(self.durable)


class SimDisk:
    """An in-memory implementation of ``Disk``.

    ``before`` is called with the operation and file name before each call, so that a test can
    delay, count or fail it. ``capacity`` limits the total size of all files in bytes. A call that
    would exceed it fails with ``ENOSPC``.
    """

    def __init__(self, *, capacity: int | None = None) -> None:
        self.capacity = capacity
        self.before: Callable[[str, str], None] | None = None
        self.calls = 0
        self._inodes: dict[str, _Inode] = {}
        self._durable: dict[str, _Inode] = {}
        self._open: dict[File, tuple[str, _Inode]] = {}
        self._next_file = 1
        self._faults: list[tuple[str, int, int]] = []  # (operation, calls left, errno)
        self._calls_left: int | None = None

    # Controls for tests

    def fail(self, operation: str, *, nth: int = 1, errno: int = errnos.EIO) -> None:
        """Make the ``nth`` next call of an operation raise ``OSError(errno)``."""
        self._faults.append((operation, nth, errno))

    def cut_after(self, calls: int) -> None:
        """Cut the power after ``calls`` more calls. Later calls raise ``PowerLost``."""
        self._calls_left = calls

    def crash(self, choose: Choose) -> None:
        """Simulate a power loss. ``choose`` decides which unsynced data survives."""
        names: dict[str, _Inode] = {}
        for name in sorted(self._inodes.keys() | self._durable.keys()):
            now, then = self._inodes.get(name), self._durable.get(name)
            inode = now if now is then or choose(2) else then
            if inode is not None:
                names[name] = inode
        seen: list[_Inode] = []
        for inode in names.values():
            if inode not in seen:
                seen.append(inode)
                inode.lose_power(choose)
        self._inodes = names
        self._durable = dict(names)
        self.kill()

    def kill(self) -> None:
        """Simulate a process crash, after which all written data is still readable."""
        self._open.clear()
        self._faults.clear()
        self._calls_left = None

    @property
    def used(self) -> int:
        return sum(inode.size for inode in self._inodes.values())

    @property
    def open_files(self) -> int:
        return len(self._open)

    def peek(self, name: str) -> bytes:
        """Return the current contents of a file, without counting a call or injecting faults."""
        inode = self._inodes[name]
        return inode.read(0, inode.size)

    def damage(self, name: str, offset: int, data: bytes) -> None:
        """Corrupt a file by overwriting both its cached and its durable bytes."""
        inode = self._inodes[name]
        _put(inode.data, offset, data)
        _put(inode.durable, offset, data)

    def flip(self, name: str, offset: int, mask: int = 1) -> None:
        """Corrupt a file by flipping the ``mask`` bits of one byte."""
        self.damage(name, offset, bytes((self.peek(name)[offset] ^ mask,)))

    # The Disk interface

    def names(self) -> list[str]:
        self._call("names", "")
        return sorted(self._inodes)

    def create(self, name: str, size: int) -> File:
        self._call("create", name)
        if name in self._inodes:
            raise FileExistsError(errnos.EEXIST, "exists", name)
        self._take(size)
        inode = self._inodes[name] = _Inode(size)
        return self._opened(name, inode)

    def open(self, name: str) -> File:
        self._call("open", name)
        if name not in self._inodes:
            raise FileNotFoundError(errnos.ENOENT, "no such file", name)
        return self._opened(name, self._inodes[name])

    def close(self, file: File) -> None:
        del self._open[file]

    def read(self, file: File, offset: int, size: int) -> bytes:
        name, inode = self._open[file]
        self._call("read", name)
        return inode.read(offset, size)

    def write(self, file: File, buffers: Sequence[bytes | memoryview], offset: int) -> None:
        name, inode = self._open[file]
        self._call("write", name)
        data = b"".join(buffers)
        self._take(max(0, offset + len(data) - inode.size))
        inode.write(offset, data)

    def sync(self, file: File) -> None:
        """Make a file durable. On failure, its dirty sectors are marked clean but are lost."""
        name, inode = self._open[file]
        try:
            self._call("sync", name)
        except OSError:
            inode.unsynced.clear()
            raise
        inode.sync()

    def rename(self, old: str, new: str) -> None:
        self._call("rename", old)
        self._inodes[new] = self._inodes.pop(old)

    def unlink(self, name: str) -> None:
        self._call("unlink", name)
        del self._inodes[name]

    def sync_names(self) -> None:
        self._call("sync_names", "")
        self._durable = dict(self._inodes)

    def _opened(self, name: str, inode: _Inode) -> File:
        file = self._next_file
        self._next_file += 1
        self._open[file] = (name, inode)
        return file

    def _take(self, size: int) -> None:
        if self.capacity is not None and size and self.used + size > self.capacity:
            raise OSError(errnos.ENOSPC, os.strerror(errnos.ENOSPC))

    def _call(self, operation: str, name: str) -> None:
        if self._calls_left is not None:
            if self._calls_left <= 0:
                raise PowerLost
            self._calls_left -= 1
        self.calls += 1
        if self.before is not None:
            self.before(operation, name)
        for position, (which, nth, errno) in enumerate(self._faults):
            if which == operation:
                if nth == 1:
                    del self._faults[position]
                    raise OSError(errno, os.strerror(errno), name)
                self._faults[position] = (which, nth - 1, errno)
                break


def _put(target: bytearray, offset: int, data: bytes) -> None:
    """Write into a bytearray, extending it if necessary."""
    if len(target) < offset:
        target.extend(bytes(offset - len(target)))
    target[offset : offset + len(data)] = data
