"""Refuse to import a module of Waypost from another build than the one that is running.

Waypost imports most modules on first use, and a forked worker inherits those of its parent. After
an upgrade in place, such a late import would mix two builds, which fails in arbitrary ways.
The import hook in ``waypost/__init__.py`` therefore calls ``require_unchanged`` for each module.

Builds can share a release number, so this module compares files and commits. Every program imports
it, so at first it imports only modules that Python has already loaded.
"""

# ruff: noqa: PTH116, PTH118, PTH123 - importing pathlib would slow the start of every program

import os
import sys
from time import time
lazy import logging
lazy from traceback import walk_stack

__version__ = "1.3.0"

# How long imports go unchecked, so that a program's start costs no additional system calls.
_STARTING_S = 1.0

_COARSE_S = 2.0  # How far a file system may round a modification time up.


class RestartNeededError(ImportError):
    """The installed files are not those of the running build."""


class Installation:
    """The state of the package's directory when this process first imported from it.

    A file is stamped with its modification time and size.
    """

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._loaded_at = time()

        # The stamp of the package's `__init__.py`, or None if there is no such file.
        self._stamp = self._stamp_of("__init__.py")

        # The commit from which the package was built, or b"" if none identifies the files.
        self._commit = self._read_commit()
        self._logged_pid = 0  # The process that has logged the error. A fork logs it again.

    def require_unchanged(self, module: str) -> None:
        """Log and raise ``RestartNeededError`` if a module would come from another build.

        While the application is loading, only log the error. A worker that fails to load stops all
        of gunicorn, and every replica usually gets the same upgrade.
        """
        is_starting = 0 <= time() - self._loaded_at < _STARTING_S
        if is_starting or not self._has_changed(module):
            return

        message = (
            f"Waypost's files in {self._directory} have changed since this program started. "
            "Restart the whole program, because a reload would mix two builds."
        )
        # The importer may catch the error, and may then repeat the import for every request.
        if self._logged_pid != os.getpid():
            self._logged_pid = os.getpid()
            _log(message)

        if not _is_application_loading():
            raise RestartNeededError(message, name=module)

    def _has_changed(self, module: str) -> bool:
        if self._stamp is None:  # A frozen or zipped program has no files to compare.
            return False

        is_commit_known = bool(self._commit)
        if is_commit_known and self._read_commit() != self._commit:
            return True

        # An installer replaces every file. That is harmless only if the commit is known, because
        # the test above has then shown that it is still the same.
        was_reinstalled = self._stamp_of("__init__.py") != self._stamp
        if was_reinstalled:
            return not is_commit_known

        # Git and rsync replace only the files that differ, so check the module's own file too.
        installed_at, _ = self._stamp
        return self._is_newer_than_process(module, installed_at)

    def _is_newer_than_process(self, module: str, installed_at: float) -> bool:
        """Return True if a module's file was modified after this process loaded the package."""
        path = os.path.join(*module.split(".")[1:])
        stamp = self._stamp_of(f"{path}.py") or self._stamp_of(path, "__init__.py")
        if stamp is None:
            return False

        modified_at, _ = stamp
        # A modification time in the future comes from another clock, and therefore proves nothing.
        are_times_plausible = installed_at <= self._loaded_at and modified_at <= time() + _COARSE_S
        return are_times_plausible and modified_at > self._loaded_at

    def _stamp_of(self, *path: str) -> tuple[float, int] | None:
        """Return a file's modification time and size, or None if the file is missing."""
        try:
            status = os.stat(os.path.join(self._directory, *path))
        except OSError:
            return None
        return status.st_mtime, status.st_size

    def _read_commit(self) -> bytes:
        """Return the commit that ``setup.py`` has recorded, if it identifies the files."""
        try:
            with open(os.path.join(self._directory, "_base/protocol/commit.txt"), "rb") as file:
                commit = file.read().strip()
        except OSError:
            return b""
        return b"" if commit.endswith(b".dirty") else commit


def _is_application_loading() -> bool:
    """Return True if this thread is importing a module of another package."""
    for frame, _ in walk_stack(None):
        if frame.f_code.co_name == "<module>":
            package = frame.f_globals.get("__name__", "").partition(".")[0]
            if package not in ("__main__", "waypost"):
                return True
    return False


def _log(message: str) -> None:
    # Waypost's own threads need the logger in safe_logging, which can no longer be imported safely.
    # If that module is not loaded yet, there are no such threads, and the standard logger will do.
    logger = getattr(sys.modules.get("waypost._base.os.safe_logging"), "log", None)
    if logger:
        logger.error(message)
    else:
        logging.getLogger("waypost.client").error(message)
