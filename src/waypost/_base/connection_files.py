"""The files behind ``WAYPOST=@FILE``, which keep a token out of a program's environment.

The file holds the connection string, including the token. A user may name any file. On Linux,
Waypost itself creates a file in shared memory, and keeps it private by deleting it at once while it
is open. It therefore cannot outlast the processes that hold it, even if they are killed.

The path of a private file is ``/proc/PID/fd/N``, where PID is the process that created it. A child
process can read the file in two ways:

- It can open the path, if it has the same user and process PID still runs.
- It can read descriptor N, if it has inherited that descriptor.

Every instrumented process imports this module, so it must stay cheap to import.
"""

import os
import stat
import sys
from collections.abc import MutableMapping
from contextlib import suppress
from typing import Any, Final
lazy import fcntl

from waypost._base.user_files import read_user_file

ADDRESS_VARIABLE: Final = "WAYPOST"

# The start of the name under which a private file is created. The creator's pid follows it.
# /dev/shm is writable even in a read-only container. `os.memfd_create` would need no directory at
# all, but Conda's Python lacks that function.
_PRIVATE_PREFIX: Final = "/dev/shm/waypost-"

# The lowest descriptor for a private file. Shell scripts and socket activation assign low
# descriptors by number, which would replace the file.
_DESCRIPTOR_MIN: Final = 100

# The text of each private file that this process has read, by path. These files never change.
_private_texts: Final[dict[str, str]] = {}
# The text of each pipe that this process has read, by path. A second read would find nothing.
_piped_texts: Final[dict[str, str]] = {}

# The latest text of each other file that this process has read as root, by path. A process that
# gives up root, as gunicorn's workers do, may be unable to read the file again.
_texts_read_as_root: Final[dict[str, str]] = {}


def in_private_file(text: str) -> str:
    """Return "@PATH" for a new private file, or the text itself if the system has no such files."""
    if sys.platform == "linux":
        with suppress(OSError):
            pid = os.readlink("/proc/self")  # Unlike getpid(), this suits /proc's PID namespace.
            name = f"{_PRIVATE_PREFIX}{pid}-{os.urandom(8).hex()}"
            created = os.open(name, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o400)
            with open(created, "wb") as file:
                os.unlink(name)
                file.write(text.encode(errors="replace"))
                # The duplicate stays open after this block, and child processes can inherit it.
                descriptor = fcntl.fcntl(file, fcntl.F_DUPFD, _DESCRIPTOR_MIN)

            # Read the file back, which also caches its text. If a sandbox does not support such
            # paths, the read raises OSError, and the function returns the text itself.
            path = f"/proc/{pid}/fd/{descriptor}"
            read_connection_file(path)
            return f"@{path}"
    return text


def read_connection_file(path: str) -> str:
    """Return the text of a file, even if this process has lost the right to read it again.

    Raises:
        OSError: The file cannot be read, is too large or is not UTF-8.
    """
    # Prefer the descriptor of a private file, which works even if the path no longer does.
    descriptor = inherited_descriptor(path)
    if descriptor is not None:
        size = os.fstat(descriptor).st_size
        _private_texts[path] = os.pread(descriptor, size, 0).decode()

    # The cached text also remains available after the descriptor has been closed.
    if path in _private_texts:
        return _private_texts[path]
    if path in _piped_texts:
        return _piped_texts[path]
    return _read_by_path(path)


def _read_by_path(path: str) -> str:
    """Open and read a file. Cache its text if this process may later lose access to the file."""
    try:
        text = read_user_file(path)
    except PermissionError:
        if path in _texts_read_as_root:
            return _texts_read_as_root[path]
        raise

    creator_pid = _pid_in(path)
    if creator_pid is not None and _links_to_private_file(path, creator_pid):
        _private_texts[path] = text
    elif _is_pipe(path):
        _piped_texts[path] = text
    elif hasattr(os, "geteuid") and os.geteuid() == 0:
        _texts_read_as_root[path] = text
    return text


def _is_pipe(path: str) -> bool:
    try:
        return stat.S_ISFIFO(os.stat(path).st_mode)
    except OSError:  # The file is being replaced.
        return False


def inherited_descriptor(path: str) -> int | None:
    """Return this process's descriptor of a private file, or None if it has none."""
    creator_pid = _pid_in(path)
    if creator_pid is None:
        return None

    # An inherited descriptor has the same number as in the process that created the file.
    number = os.path.basename(path)
    is_inherited = _links_to_private_file(f"/proc/self/fd/{number}", creator_pid)
    return int(number) if is_inherited else None


def retain_connection_file(env: MutableMapping[Any, Any]) -> None:
    """Keep the file in an environment's ``$WAYPOST`` usable for this process and its children.

    The function caches the file's text before this process can lose access to it. If children might
    be unable to read a private file, it also creates a copy, and puts the copy's path in ``env``.
    """
    if not str(env.get(ADDRESS_VARIABLE)).startswith("@"):
        return

    path = str(env[ADDRESS_VARIABLE])[1:]
    has_descriptor = inherited_descriptor(path) is not None

    # The path may also name a pipe. Reading a pipe here would leave nothing for the client.
    can_be_read_again = has_descriptor or os.path.isfile(path)
    if can_be_read_again:
        # This read only fills the cache. The client reports any error when it needs the file.
        with suppress(OSError):
            read_connection_file(path)

    if path in _private_texts:
        # Some children inherit the descriptor, and the others open the path, so both must work.
        children_can_read = has_descriptor and os.access(path, os.R_OK)
        if not children_can_read:
            env[ADDRESS_VARIABLE] = in_private_file(_private_texts[path])


def _pid_in(path: str) -> str | None:
    """Return the PID in a path such as ``/proc/PID/fd/N``, or None if it is not under /proc."""
    if not path.startswith("/proc/"):
        return None
    return path.removeprefix("/proc/").partition("/")[0]


def _links_to_private_file(link: str, creator_pid: str) -> bool:
    """Return True if a link in /proc leads to a private file that the given process created."""
    try:
        target = os.readlink(link)
    except OSError:
        return False
    return target.startswith(f"{_PRIVATE_PREFIX}{creator_pid}-")
