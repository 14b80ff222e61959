"""The private folder and the processes of ``waypost up``, which end even if the command is killed.

A forked process waits until the command's end of a pipe closes. It then kills each ``waypost run``
that is left, whose supervisor ends the program, and deletes the folder. On Windows, a job object
ends the processes, and a killed command leaves its folder behind.
"""

import os
import shutil
import signal
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import NoReturn, Self

from waypost._base.os.supervision import END_S_MAX

if sys.platform == "win32":
    lazy from waypost._apps.run.windows import end_descendants_at_exit


class Workspace:
    """Enter this object while the process has only one thread."""

    def __enter__(self) -> Self:
        self.folder = Path(tempfile.mkdtemp(prefix="waypost-up-"))
        if sys.platform == "win32":
            end_descendants_at_exit()
            return self

        theirs, self._pipe = os.pipe()
        self._cleaner = os.fork()
        if self._cleaner == 0:
            os.close(self._pipe)
            _clean_up_after(theirs, self.folder)
        os.close(theirs)
        return self

    def __exit__(self, *_: object) -> None:
        shutil.rmtree(self.folder, ignore_errors=True)
        if sys.platform != "win32":
            os.close(self._pipe)
            os.waitpid(self._cleaner, 0)

    def note(self, pid: int, *, is_running: bool) -> None:
        """Record that a child has started, or has ended so that its id may be reused."""
        if sys.platform != "win32":
            with suppress(OSError):
                os.write(self._pipe, b"%d\n" % (pid if is_running else -pid))


def _clean_up_after(pipe: int, folder: Path) -> NoReturn:
    assert sys.platform != "win32"
    try:
        os.setsid()  # A signal for the command's process group must not reach this process.
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())

        running = set[int]()
        with open(pipe, "rb") as lines:
            for pid in map(int, lines):
                if pid > 0:
                    running.add(pid)
                else:  # ``note`` negates the id of a child that has ended.
                    running.discard(-pid)

        for pid in running:
            with suppress(OSError):
                os.kill(pid, signal.SIGKILL)

        shutil.rmtree(folder, ignore_errors=True)
        if running:  # A program may write to its cache while it stops.
            time.sleep(END_S_MAX + 1)
            shutil.rmtree(folder, ignore_errors=True)
    finally:
        os._exit(0)
