"""Lets the workers of a server share one instance, coordinated through file locks.

The workers open one file, which has a ``SharedInstance`` and two locks:

- Every serving worker holds the serving lock in shared mode. A worker that can take it in
  exclusive mode therefore knows that no other worker serves.
- The registrar holds the other lock, and writes the file. If it dies, the kernel releases its
  locks, and another worker takes over the same instance.

Processes that are served through the same port of a proxy count as workers of one server.
"""

import errno
import hashlib
import multiprocessing
import os
import socket
import sys
import tempfile
from abc import ABC, abstractmethod
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._base.os.file_locks import ByteLock
from waypost._base.os.forks import running_uwsgi
from waypost._base.os.safe_logging import SafeLogger
from waypost._base.os.threads import OsLock
from waypost._base.protocol.routing.readiness import ReadyState

log = SafeLogger("waypost.integrations")

# The fixed size of the `SharedInstance` in the file. It fits the longest instance id, four numbers,
# a state and a channel. The bytes that are locked follow it.
_SHARED_BYTES: Final = 512


class SharedInstance(msgspec.Struct, array_like=True):
    """What the other workers need to find the registrar, and to take over."""

    id: str = ""
    incarnation: int = 0

    # The process id of the latest registrar that has registered the instance.
    registered_by: int = 0

    # The address and the secret with which observers connect to the registrar.
    channel: tuple[str, str] = ("", "")
    supervisor: int | None = None  # The `supervisor_id` of the registrar.
    # The latest readiness. A worker that takes over a ready instance does not poll again.
    state: ReadyState = "unregistered"
    version_checksum: int = 0  # The CRC-32 of the version to which `state` applies.


class Workers(ABC):
    """The workers that serve one instance, as seen from one of them."""

    is_shared: bool  # Whether other processes can serve the same instance.

    @abstractmethod
    def read(self) -> SharedInstance | None:
        """Return the instance, or None if there is none."""
        ...

    @abstractmethod
    def note(self, instance: SharedInstance | None) -> None:
        """Write the instance, or clear it with None."""

    @abstractmethod
    def become_registrar(self) -> bool:
        """Try to become the registrar without waiting. Return True on success."""

    @abstractmethod
    def others_serve(self) -> bool:
        """Mark this worker as no longer serving. Return True if another worker is still serving."""

    @abstractmethod
    def resign(self) -> None:
        """Let another worker become the registrar."""

    @abstractmethod
    def close(self) -> None:
        """Stop being one of the workers."""


class SoleWorker(Workers):
    """A process that does not share its instance."""

    is_shared = False
    instance: SharedInstance | None = None

    def read(self) -> SharedInstance | None:
        return self.instance

    def note(self, instance: SharedInstance | None) -> None:
        self.instance = instance

    def become_registrar(self) -> bool:
        return True

    def others_serve(self) -> bool:
        return False

    def resign(self) -> None:
        return

    def close(self) -> None:
        return


class SharingWorker(Workers):
    """One of several processes that serve the same address."""

    is_shared = True

    def __init__(self, path: Path) -> None:
        self._path = path
        self._position = OsLock()  # Protects the file's position, which all threads share.
        while not self._join():
            self._close_file()

    def _join(self) -> bool:
        """Open and lock the file. Return False if its last user has deleted it in the meantime."""
        self._file = _open_private(self._path)
        self._serving = ByteLock(self._file, _SHARED_BYTES)
        self._registrar = ByteLock(self._file, _SHARED_BYTES + 1)

        # If no other worker serves, the file may still have an instance. It is kept if its writer
        # had the same supervisor, which is replacing its workers. Any other one is left over from
        # a server that was killed.
        is_alone = self._serving.try_exclusive()
        previous = self.read() if is_alone else None
        if previous is not None:
            is_own_server = (
                previous.supervisor is not None and previous.supervisor == supervisor_id()
            )
            if not is_own_server:
                self.note(None)

        self._serving.share()
        return os.fstat(self._file).st_nlink > 0

    def read(self) -> SharedInstance | None:
        with suppress(*UNDECODABLE), self._position:
            os.lseek(self._file, 0, os.SEEK_SET)
            return msgspec.json.decode(os.read(self._file, _SHARED_BYTES), type=SharedInstance)
        return None

    def note(self, instance: SharedInstance | None) -> None:
        with self._position:
            os.lseek(self._file, 0, os.SEEK_SET)
            os.write(self._file, msgspec.json.encode(instance).ljust(_SHARED_BYTES))

    def become_registrar(self) -> bool:
        return self._registrar.try_exclusive()

    def others_serve(self) -> bool:
        """Give up the serving lock for good. Return True if another worker still holds it."""
        is_alone = self._serving.try_exclusive()
        self._serving.release()
        return not is_alone

    def resign(self) -> None:
        self._registrar.release()

    def close(self) -> None:
        """Close the file, and delete it if no other worker serves and the instance has ended."""
        is_last = self._serving.try_exclusive() and self.read() is None
        if sys.platform == "win32":  # Windows deletes a file only if no process has it open.
            self._close_file()
            if is_last:
                self._delete()
        else:
            # A file without a link is already deleted, and the path may now name a new one.
            if is_last and os.fstat(self._file).st_nlink == 1:
                self._delete()
            self._close_file()

    def _delete(self) -> None:
        with suppress(OSError):  # The next server reuses a file that remains.
            self._path.unlink()

    def _close_file(self) -> None:
        for lock in (self._serving, self._registrar):
            lock.release()  # Windows releases the locks of a closed file only after a delay.
        os.close(self._file)


def _open_private(path: Path) -> int:
    """Open or create the file. Raise ``OSError`` if another user could have planted it."""
    if sys.platform == "win32":  # Each user has a separate temporary directory.
        return os.open(path, os.O_RDWR | os.O_CREAT | os.O_BINARY)
    file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    status = os.fstat(file)
    if status.st_uid != os.geteuid() or status.st_nlink > 1:
        os.close(file)
        raise PermissionError(
            errno.EACCES, "The file belongs to another user or has hard links", str(path)
        )
    return file


def supervisor_id() -> int | None:
    """Return a number that identifies this worker's server, or None outside a worker."""
    if uwsgi := running_uwsgi():  # uWSGI may have no master, but its workers share their sockets.
        return os.fstat(uwsgi.sockets[0]).st_ino
    if parent := multiprocessing.parent_process():
        return parent.pid
    return os.getppid() if "gunicorn.arbiter" in sys.modules else None


def join_workers(service: str, address: object, *, is_proxied: bool) -> Workers:
    """Return an object that coordinates this process with the server's other workers.

    Workers share one instance if they have the same server, service and address. If the address is
    that of a proxy, they need not have the same server.
    """
    supervisor = None if is_proxied else supervisor_id()
    if supervisor is None and not is_proxied:
        return SoleWorker()

    user = None if sys.platform == "win32" else os.geteuid()
    server = socket.gethostname(), user, supervisor, service, address
    digest = hashlib.sha256(repr(server).encode()).hexdigest()
    name = f"waypost-{digest[:24]}"

    try:
        # Prefer /dev/shm, which is writable even if a container's root file system is read-only.
        memory = "/dev/shm"
        has_memory = sys.platform == "linux" and os.access(memory, os.W_OK)
        return SharingWorker(Path(memory if has_memory else tempfile.gettempdir(), name))
    except OSError as error:
        log.warning(
            "Each worker of %s will register separately, because the shared lock file is "
            "unavailable: %s",
            service,
            error,
        )
        return SoleWorker()
