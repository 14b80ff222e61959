"""Detect that the log files of a running node were deleted, moved or replaced.

Writes to a deleted file succeed for as long as the file is open, so the node would otherwise keep
acknowledging writes that no restart can recover. A periodic check is enough. A check after each
write would save nothing, because the deletion also destroys the writes that preceded it.
"""

import asyncio
import errno
import os
import threading
from collections.abc import Callable
from fnmatch import fnmatch
from pathlib import Path
from typing import Final

from waypost._consensus.storage.disk import RealDisk

CHECK_EVERY_S: Final = 0.25
"""The interval between checks. A check costs one ``stat`` call for each of a few segments."""
_SEGMENTS: Final = "wal-*.log"
_MISSING: Final = (errno.ENOENT, errno.ENOTDIR, errno.ESTALE)


class WatchedDisk(RealDisk):
    """A data directory that remembers which log segments it should contain."""

    def __init__(self, root: str) -> None:
        super().__init__(root)
        # A deployment may remove the working directory or a symbolic link without harming the data.
        self._path = Path(root).resolve()
        self._is_shut = threading.Event()
        # A name is added after its file appears and removed before its file disappears, so the
        # checking thread needs no lock.
        self._segments = {name for name in self.names() if fnmatch(name, _SEGMENTS)}
        # Some file systems keep an inode number only while the file is open, so only the segment
        # that is being written is also compared by inode.
        self._active: tuple[str, int] = "", 0
        """The name and inode number of the newest segment. The name is "" until one is created."""

    def rename(self, old: str, new: str) -> None:
        self._segments.discard(old)
        super().rename(old, new)
        if fnmatch(new, _SEGMENTS):
            self._active = new, os.stat(self._prefix + new, dir_fd=self._dir_fd).st_ino
            self._segments.add(new)

    def unlink(self, name: str) -> None:
        self._segments.discard(name)
        super().unlink(name)

    def shut(self) -> None:
        self._is_shut.set()
        super().shut()

    def watch(self, on_lost: Callable[[Path], None]) -> None:
        """Call ``on_lost`` on the event loop, at most once, with the path of a lost segment."""
        loop = asyncio.get_running_loop()

        def report(name: str) -> None:
            if not self._is_shut.is_set():
                on_lost(self._path / name)

        def run() -> None:
            while not self._is_shut.wait(CHECK_EVERY_S) and not loop.is_closed():
                name = self.lost_segment()
                if name:
                    loop.call_soon_threadsafe(report, name)
                    return

        # Use a thread, because ``stat`` blocks while a network file system hangs.
        threading.Thread(target=run, name="waypost-files", daemon=True).start()

    def lost_segment(self) -> str:
        """Return the name of a segment that another program has removed, or "" if there is none."""
        for name in self._segments.copy():
            active, inode = self._active
            try:
                status = (self._path / name).stat()
                is_lost = name == active and status.st_ino != inode
            except OSError as error:
                is_lost = error.errno in _MISSING
            # Check the set again, because this node may have deleted the segment in the meantime.
            if is_lost and name in self._segments:
                return name
        return ""
