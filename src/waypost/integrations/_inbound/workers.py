"""Lets the workers of a server share one instance, coordinated through file locks.

Every serving worker holds a shared lock. One worker, the *registrar*, also holds an exclusive lock,
keeps the instance registered, and records it in the file. If the registrar dies, the kernel
releases its locks, and another worker takes over the same instance.

A worker holds a second shared lock while it is able to respond, so that the registrar reports the
instance as critical only if no worker is.
"""

import errno
import hashlib
import logging
import multiprocessing
import os
import sys
import tempfile
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Final

import msgspec

from waypost._client.forks import running_uwsgi

log = logging.getLogger("waypost.integrations")

_SERVING, _REGISTRAR, _ABLE = 0, 1, 2
"""The file offsets of the bytes that are used for byte-range locks."""
_NOTE_BYTES: Final = 256
"""The fixed size of the instance record in the lock file.

The size is enough for the longest instance id, an incarnation number and a process id.
"""


class SharedInstance(msgspec.Struct, frozen=True, array_like=True):
    id: str
    incarnation: int
    registrar: int
    """The process id of the worker that keeps the instance registered."""
    is_refused: bool = False


class SoleWorker:
    """A process that does not share its instance with other workers."""

    instance: SharedInstance | None = None

    def read(self) -> SharedInstance | None:
        return self.instance

    def note(self, instance: SharedInstance | None) -> None:
        self.instance = instance

    def become_registrar(self) -> bool:
        return True

    def others_serve(self) -> bool:
        """Mark this worker as no longer serving. Return True if another worker is still serving."""
        return False

    def set_able(self, is_able: bool) -> None:
        """Record whether this worker can respond to requests. Initially, it can."""

    def others_are_able(self) -> bool:
        """Return True if another worker can respond. Call this only while this worker cannot."""
        return False

    def resign(self) -> None:
        return

    def close(self) -> None:
        return


class SupervisedWorker(SoleWorker):
    """One of several worker processes that a server starts and replaces."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        status = os.fstat(self._file)
        if status.st_uid != os.geteuid() or status.st_nlink > 1:
            self.close()
            raise PermissionError(
                errno.EACCES, "The file belongs to another user or has hard links", str(path)
            )
        self._share(_SERVING)
        self._share(_ABLE)

    def read(self) -> SharedInstance | None:
        with suppress(msgspec.DecodeError):
            return msgspec.json.decode(os.pread(self._file, _NOTE_BYTES, 0), type=SharedInstance)
        return None

    def note(self, instance: SharedInstance | None) -> None:
        os.pwrite(self._file, msgspec.json.encode(instance).ljust(_NOTE_BYTES), 0)

    def become_registrar(self) -> bool:
        return self._lock(_REGISTRAR)

    def others_serve(self) -> bool:
        return self._others_hold(_SERVING)

    def set_able(self, is_able: bool) -> None:
        (self._share if is_able else self._unlock)(_ABLE)

    def others_are_able(self) -> bool:
        return self._others_hold(_ABLE)

    def resign(self) -> None:
        self._unlock(_REGISTRAR)

    def close(self) -> None:
        with suppress(OSError):
            is_last = self._lock(_SERVING) and self.read() is None
            if is_last and os.fstat(self._file).st_nlink == 1:
                self._path.unlink()
        os.close(self._file)

    def _others_hold(self, byte: int) -> bool:
        """Release this worker's lock on a byte, and return True if another worker has one."""
        is_alone = self._lock(byte)
        self._unlock(byte)
        return not is_alone

    def _share(self, byte: int) -> None:
        import fcntl  # Import fcntl lazily, because it does not exist on Windows.

        fcntl.lockf(self._file, fcntl.LOCK_SH, 1, byte)

    def _unlock(self, byte: int) -> None:
        import fcntl

        fcntl.lockf(self._file, fcntl.LOCK_UN, 1, byte)

    def _lock(self, byte: int) -> bool:
        import fcntl

        try:
            fcntl.lockf(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, byte)
        except (BlockingIOError, PermissionError):
            return False
        return True


def supervisor_id() -> int | None:
    """Return a number that identifies this worker's server, or None outside a worker."""
    if uwsgi := running_uwsgi():  # uWSGI may have no master, but its workers share their sockets.
        return os.fstat(uwsgi.sockets[0]).st_ino
    if parent := multiprocessing.parent_process():
        return parent.pid
    return os.getppid() if "gunicorn.arbiter" in sys.modules else None


def join_workers(service: str, port: int) -> SoleWorker:
    """Return an object that coordinates this process with the server's other workers.

    Workers share one instance if they have the same server, service and port.
    """
    if (supervisor := supervisor_id()) is None:
        return SoleWorker()
    if find_spec("fcntl") is None:  # Windows lacks fcntl, so workers register separately.
        return SoleWorker()
    server = os.uname().nodename, os.geteuid(), supervisor, service, port
    name = f"waypost-{hashlib.sha256(repr(server).encode()).hexdigest()[:24]}"
    try:
        # Prefer /dev/shm, which is writable even if a container's root file system is read-only.
        memory = "/dev/shm"
        return SupervisedWorker(
            Path(memory if os.access(memory, os.W_OK) else tempfile.gettempdir(), name)
        )
    except OSError as error:
        log.warning(
            "Each worker of %s will register separately, because the shared lock file is "
            "unavailable: %s",
            service,
            error,
        )
        return SoleWorker()
