"""The files behind ``WAYPOST=@FILE``, which keep a token out of a program's environment.

A *private file* is an open, deleted file in shared memory, with the path ``/proc/PID/fd/N``. It
cannot outlast the processes that hold it, even if they are killed. Only the same user can open the
path, and only while process PID runs. Any other process needs to inherit the descriptor N.

Every instrumented process imports this module, so it must stay cheap to import.
"""

import os
import sys
from collections.abc import MutableMapping
from contextlib import suppress
from typing import Any, Final

ADDRESS_VARIABLE: Final = "WAYPOST"
_PREFIX: Final = "/dev/shm/waypost-"
"""This directory is writable even in a read-only container. Conda's Python has no memfd_create."""
_DESCRIPTOR_MIN: Final = 100
"""Shell scripts and socket activation assign the low descriptors by number."""

_private: Final[dict[str, str]] = {}
"""The text of each private file that this process has read. Such a file never changes."""
_read_as_root: Final[dict[str, str]] = {}
"""The latest text of other files, for a process that gives up root, as gunicorn's workers do."""


def in_private_file(text: str) -> str:
    """Return "@PATH" for a new private file, or the text itself if the system has no such files."""
    if sys.platform == "linux":
        import fcntl

        with suppress(OSError):
            pid = os.readlink("/proc/self")  # /proc may belong to another PID namespace.
            name = f"{_PREFIX}{pid}-{os.urandom(8).hex()}"
            created = os.open(name, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o400)
            with open(created, "wb") as file:
                os.unlink(name)
                file.write(text.encode(errors="replace"))
                descriptor = fcntl.fcntl(file, fcntl.F_DUPFD, _DESCRIPTOR_MIN)

            path = f"/proc/{pid}/fd/{descriptor}"
            read_connection_file(path)  # A sandbox may not support the path.
            return f"@{path}"
    return text


def read_connection_file(path: str) -> str:
    """Return the text of a file, even if this process has lost the right to read it again.

    Raises:
        OSError: The file cannot be read.
        UnicodeDecodeError: The file is not a text file.
    """
    if (descriptor := inherited_descriptor(path)) is not None:
        _private[path] = os.pread(descriptor, os.fstat(descriptor).st_size, 0).decode()
    if path in _private:
        return _private[path]

    try:
        with open(path) as file:
            text = file.read()
    except PermissionError:
        if path in _read_as_root:
            return _read_as_root[path]
        raise

    if _links_to_private(path, path):
        _private[path] = text
    elif hasattr(os, "geteuid") and os.geteuid() == 0:
        _read_as_root[path] = text
    return text


def inherited_descriptor(path: str) -> int | None:
    """Return this process's descriptor of a private file, or None if it has none."""
    number = os.path.basename(path)
    return int(number) if _links_to_private(f"/proc/self/fd/{number}", path) else None


def retain_connection_file(env: MutableMapping[Any, Any]) -> None:
    """Read the file in an environment's ``$WAYPOST`` before this process can lose access to it.

    Child processes need the path or the descriptor of a private file. If this process has lost
    either of them, it creates its own copy, and updates ``env``.
    """
    if not str(env.get(ADDRESS_VARIABLE)).startswith("@"):
        return

    path = str(env[ADDRESS_VARIABLE])[1:]
    is_held = inherited_descriptor(path) is not None
    if is_held or os.path.isfile(path):  # A pipe can be read only once.
        with suppress(OSError, UnicodeDecodeError):  # The first call reports the error.
            read_connection_file(path)

    if path in _private and not (is_held and os.access(path, os.R_OK)):
        env[ADDRESS_VARIABLE] = in_private_file(_private[path])


def _links_to_private(link: str, path: str) -> bool:
    """Return True if a link in /proc leads to the private file that was created at ``path``."""
    if path.startswith("/proc/"):
        with suppress(OSError):
            pid = path.removeprefix("/proc/").partition("/")[0]
            return os.readlink(link).startswith(f"{_PREFIX}{pid}-")
    return False
