"""The unix socket of a node, by which root and the node's own user are admins.

It is ``waypost.sock`` in the data directory.  The kernel tells who connects, so there is no token
to lose.  It speaks HTTP, and hands the command line a connection string for the native port.

A node on the default port leaves a link to it in a folder of its user, so that commands find it
without being told where the data directory is.
"""

import contextlib
import os
import socket
import stat
import struct
import sys
from collections.abc import Generator
from pathlib import Path
from typing import Final

SOCKET_FILE: Final = "waypost.sock"
CONNECTION_STRING_REQUEST: Final = b"LINE\n"
_USUAL_DATA_DIR: Final = Path("/var/lib/waypost")
_UNMAPPED_UID: Final = 65_534
"""What the kernel reports for any user of another user namespace."""
_TIMEOUT_S: Final = 3.0


def bind_socket(data_dir: str) -> socket.socket:
    """Make the socket, in place of one that a killed node has left.  It does not listen yet."""
    path = Path(data_dir) / SOCKET_FILE
    path.unlink(missing_ok=True)
    with contextlib.ExitStack() as on_failure, _short_name(path) as name:
        listener = on_failure.enter_context(socket.socket(socket.AF_UNIX))
        listener.bind(name)
        path.chmod(0o600)
        on_failure.pop_all()
    return listener


def operator_at(connection: socket.socket) -> int | None:
    """The user at the other end, if that is root or the user of this process."""
    if sys.platform == "linux":  # struct ucred, or elsewhere struct xucred
        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
    else:
        credentials = connection.getsockopt(0, socket.LOCAL_PEERCRED, 76)
    uid: int = struct.unpack_from("II", credentials)[1]
    return uid if uid in (0, os.geteuid()) and uid != _UNMAPPED_UID else None


def link_socket(data_dir: str, host: str) -> Path | None:
    """Let commands of this user find the socket of the node on this address; returns the link."""
    with contextlib.suppress(OSError):
        _links().mkdir(0o700, exist_ok=True)
        if _is_private(_links()):
            link = _links() / f"{_network()}-{host}"
            link.unlink(missing_ok=True)
            link.symlink_to(Path(data_dir).absolute())
            return link
    return None


def operator_connection_string(data_dir: Path) -> str:
    """Ask the node of a data directory for a connection string; raises ``OSError``."""
    if not hasattr(socket, "AF_UNIX"):
        raise OSError("this system has no Unix sockets")
    with socket.socket(socket.AF_UNIX) as sock, _short_name(data_dir / SOCKET_FILE) as name:
        sock.settimeout(_TIMEOUT_S)
        sock.connect(name)
        sock.sendall(CONNECTION_STRING_REQUEST)
        if connection_string := sock.recv(4096):
            return connection_string.decode()
    raise PermissionError("only root and the node's own user may use it")


def find_operator_connection_string() -> str:
    """The same for the node on this machine; empty if there is none that lets this user in."""
    if not hasattr(socket, "AF_UNIX") or not hasattr(os, "geteuid"):  # Windows
        return ""
    links = sorted(_links().glob(f"{_network()}-*")) if _is_private(_links()) else []
    for data_dir in (*links, _USUAL_DATA_DIR):
        with contextlib.suppress(OSError):
            return operator_connection_string(data_dir)
    return ""


def _links() -> Path:
    """Not below $TMPDIR or $XDG_RUNTIME_DIR, since a service and a shell have different ones."""
    return Path(f"/tmp/waypost-{os.geteuid()}")


def _is_private(folder: Path) -> bool:
    """Whether no other user can have put a link there."""
    try:
        found = folder.lstat()
    except OSError:
        return False
    return stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid() and not found.st_mode & 0o77


def _network() -> int:
    """The number of this process's network namespace; 0 where there are none.

    Containers may share a folder and not their network, and may even use the same addresses.
    """
    try:
        return Path("/proc/self/ns/net").stat().st_ino
    except OSError:
        return 0


@contextlib.contextmanager
def _short_name(path: Path) -> Generator[str]:
    """A name for a path that fits into the 108 bytes of a socket's address (unix(7))."""
    if len(os.fsencode(path)) < 100:
        yield str(path)
        return
    folder = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{folder}/{path.name}"
    finally:
        os.close(folder)
