"""The file locks that keep deploys on one machine apart. The kernel ends them with their process.

Only root can enter their directory, because any user who can open a file can also lock it.
"""

import os
import sys
import time
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Final
lazy import fcntl

from waypost._base.os.terminal import warn
from waypost.errors import Rejected

_DIRECTORY: Final = "run/waypost-deploy"

# The pause between two attempts, which is shorter than the interval of the heartbeats.
_POLL_S: Final = 0.25

# The number of different modification times that a lock file can show if its deploy has ended. One
# is the time that a waiting deploy sees first, and one is from a heartbeat that was still on its
# way. Any further time proves that the holder's command still runs.
_HEARTBEATS: Final = 2

# How long to wait for the cleanup of an interrupted deploy, whose trials may drain for minutes.
_CLEANUP_S: Final = 600.0

# How long a deploy waits for the lock before it reports the wait. If the holder still ran, its
# heartbeats would have ended the wait within this time.
_WARN_S: Final = 3.0


class ApplicationLock:
    """The lock of one application on this machine.

    The file's text names the holder. Each heartbeat of the holder's command updates the file's
    modification time. A second deploy fails if it sees heartbeats. Otherwise, the holder is only
    cleaning up after an interruption, and the second deploy waits for it.
    """

    def __init__(self, root: Path, source: str) -> None:
        self._root = root
        self._source = source
        self._file: IO[bytes] | None = None

    def acquire(self, holder: str, machine: str) -> None:
        """Take the lock for ``holder``, after waiting for the cleanup of an interrupted deploy.

        Raises:
            Rejected: Another deploy is running.
        """
        file = _opened(self._root, f"{self._source}.lock")
        try:
            self._wait_for(file, machine)
        except BaseException:
            file.close()
            raise

        file.truncate(0)
        file.write(f"{holder}, since {time.strftime('%F %T %Z')}".encode(errors="replace"))
        self._file = file

    def note_heartbeat(self) -> None:
        """Show the deploys that wait that the holder's command is still running."""
        if self._file is not None:
            os.utime(self._file.fileno())

    def release(self) -> None:
        file = self._file
        self._file = None
        if file is not None:
            file.close()

    def _wait_for(self, file: IO[bytes], machine: str) -> None:
        began_s = time.monotonic()
        heartbeats = set[int]()
        has_warned = False

        while not _lock(file, is_blocking=False):
            heartbeats.add(os.fstat(file.fileno()).st_mtime_ns)
            waited_s = time.monotonic() - began_s
            if len(heartbeats) > _HEARTBEATS or waited_s > _CLEANUP_S:
                raise Rejected(
                    f"Another deploy of {self._source} is running: {_holder_of(file)}. Run the "
                    "command again when it has ended."
                )

            if waited_s > _WARN_S and not has_warned:
                has_warned = True
                warn(f"{machine}: Waiting for an interrupted deploy to end ({_holder_of(file)}).")
            time.sleep(_POLL_S)


@contextmanager
def machine_lock(root: Path) -> Generator[None]:
    """Exclude the deploys of all other applications during a short block."""
    with _opened(root, "machine") as file:
        _lock(file, is_blocking=True)
        yield


def _opened(root: Path, name: str) -> IO[bytes]:
    directory = root / _DIRECTORY
    directory.mkdir(0o700, parents=True, exist_ok=True)
    return (directory / name).open("a+b", buffering=0)


def _lock(file: IO[bytes], *, is_blocking: bool) -> bool:
    assert sys.platform != "win32"

    try:
        fcntl.flock(file, fcntl.LOCK_EX if is_blocking else fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _holder_of(file: IO[bytes]) -> str:
    file.seek(0)
    return file.read().decode(errors="replace")
