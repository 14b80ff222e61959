"""Provide admin access over a Unix socket to root and to the user that runs the node.

The socket is ``waypost.sock`` in the data directory. The kernel reports the uid of the connecting
process, so no token is needed. The socket serves HTTP, and the CLI can also use it to request a
connection string for the native port.

A node on the default port creates a symlink to its data directory in a per-user directory, so that
CLI commands can find the socket without configuration.

A killed node leaves its symlink behind. A new node may then use the same data directory with
another port or network namespace, and the old symlink would lead commands to the wrong node. A
command therefore sends the name of the symlink that it has followed. If that symlink is not the
node's own, the node closes the connection without a response (see ``http_server.operators``).
"""

import contextlib
import os
import socket
import stat
import struct
import sys
import tempfile
from collections.abc import Generator
from pathlib import Path
from typing import Final

# False on Windows, where admin commands need --secret-file instead.
HAS_OPERATOR_SOCKET: Final = hasattr(socket, "AF_UNIX") and hasattr(os, "geteuid")

SOCKET_FILE: Final = "waypost.sock"

# The start of a request for a connection string. The name of a symlink may follow.
CONNECTION_STRING_REQUEST: Final = b"LINE\n"

# The data directory in which root finds the node of another user. `serve --install` and the image
# use it.
USUAL_DATA_DIR: Final = Path("/var/lib/waypost/data")

# The uid that the kernel reports for any user from another user namespace.
_UNMAPPED_UID: Final = 65_534

_UCRED_BYTES: Final = 12  # The size of Linux's credentials, whose second field is the uid.
_XUCRED_BYTES: Final = 76  # The size of BSD's credentials, whose second field is the uid.

# How long to wait for the local node to respond on its Unix socket. The timeout is short so that an
# unresponsive node does not make CLI commands hang.
_TIMEOUT_S: Final = 3.0


def bind_socket(data_dir: str) -> socket.socket:
    """Bind the Unix socket, but do not listen yet. A stale socket file is replaced."""
    path = Path(data_dir) / SOCKET_FILE
    path.unlink(missing_ok=True)
    with contextlib.ExitStack() as on_failure, _short_name(path) as name:
        listener = on_failure.enter_context(socket.socket(socket.AF_UNIX))
        listener.bind(name)
        path.chmod(0o600)
        on_failure.pop_all()
    return listener


def operator_at(connection: socket.socket) -> int | None:
    """Return the peer's uid if it is root or the user of this process, and None otherwise."""
    if sys.platform == "linux":  # The credentials struct differs between Linux and BSD.
        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED_BYTES)
    else:
        credentials = connection.getsockopt(0, socket.LOCAL_PEERCRED, _XUCRED_BYTES)
    uid: int = struct.unpack_from("II", credentials)[1]
    return uid if uid in (0, os.geteuid()) and uid != _UNMAPPED_UID else None


def link_socket(data_dir: str, host: str) -> Path | None:
    """Create a symlink to the data directory, so that this user's CLI commands can find the socket.

    Return the path of the symlink, or None if it cannot be created safely.
    """
    with contextlib.suppress(OSError):
        _links().mkdir(0o700, exist_ok=True)
        if _is_private(_links()):
            link = _links() / f"{_network()}-{host}"
            link.unlink(missing_ok=True)
            link.symlink_to(Path(data_dir).absolute())
            return link
    return None


def operator_connection_string(data_dir: Path) -> str:
    """Request an operator connection string from the node that uses a data directory.

    Raises:
        OSError: The node is not running, this user may not use its socket, or ``data_dir`` is
            the symlink of an earlier node.
    """
    if not HAS_OPERATOR_SOCKET:
        raise OSError("This system does not support Unix sockets.")

    with socket.socket(socket.AF_UNIX) as sock, _short_name(data_dir / SOCKET_FILE) as name:
        sock.settimeout(_TIMEOUT_S)
        sock.connect(name)
        link_name = data_dir.name if data_dir.parent == _links() else ""
        sock.sendall(CONNECTION_STRING_REQUEST + os.fsencode(link_name))
        if connection_string := sock.recv(4096):
            return connection_string.decode()
    raise PermissionError(
        "Only root and the user that runs the node may use its socket. If that user is 'nobody', "
        "run the node as another user."
    )


def find_operator_connection_string() -> str:
    """Return an operator connection string from a local node, or "" if none grants access."""
    if not HAS_OPERATOR_SOCKET:
        return ""
    links = sorted(_links().glob(f"{_network()}-*")) if _is_private(_links()) else []
    for data_dir in (*links, USUAL_DATA_DIR):
        with contextlib.suppress(OSError):
            return operator_connection_string(data_dir)
    return ""


def _links() -> Path:
    """Return the directory that holds the current user's symlinks to data directories.

    The path is fixed, because $TMPDIR and $XDG_RUNTIME_DIR can have different values in a system
    service and in a shell.
    """
    return Path(f"/tmp/waypost-{os.geteuid()}")


def _is_private(folder: Path) -> bool:
    """Return True if the directory is owned by this user and inaccessible to other users."""
    try:
        status = folder.lstat()
    except OSError:
        return False

    is_open_to_others = status.st_mode & (stat.S_IRWXG | stat.S_IRWXO)
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid() and not is_open_to_others


def _network() -> int:
    """Return the id of this process's network namespace, or 0 if the system has no namespaces.

    The id is part of the symlink name, because nodes in different containers can share a directory
    and listen on the same address.
    """
    try:
        return Path("/proc/self/ns/net").stat().st_ino
    except OSError:
        return 0


@contextlib.contextmanager
def _short_name(path: Path) -> Generator[str]:
    """Yield a path to the same file that is short enough for a Unix socket address.

    Socket addresses are limited to 108 bytes on Linux and 104 on macOS (see unix(7) and unix(4)).
    """
    if len(os.fsencode(path)) < 100:
        yield str(path)
        return
    if sys.platform != "linux":
        with tempfile.TemporaryDirectory(dir="/tmp") as short:  # $TMPDIR may be long too.
            Path(short, "data").symlink_to(path.parent.absolute())
            yield f"{short}/data/{path.name}"
        return
    folder = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{folder}/{path.name}"
    finally:
        os.close(folder)
