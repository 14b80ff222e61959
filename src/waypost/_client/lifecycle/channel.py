"""The sockets between the registrar, which listens, and the observers.

An observer sends a secret as its first line. On Linux, the socket is a Unix socket in the abstract
namespace, which needs no writable directory, and each end also checks the other's user. Other
systems use a TCP port on the loopback address. An inherited pipe would not work, because launchers
close it.

Observers use the C module ``_socket``, which gevent does not patch, so any thread may use their
sockets.
"""

import _socket
import os
import socket
import struct
import sys
from typing import Any, Final, NamedTuple

from waypost._base.os.concealed import conceal, reveal

# `waypost run` passes "ADDRESS SECRET SERVICE" to its program in this variable. The name contains
# SECRET, because the debug pages of web frameworks hide such variables.
CHANNEL_VARIABLE: Final = "_WAYPOST_RUN_SECRET"

_CREDENTIALS: Final = struct.Struct("iII")  # The layout of `struct ucred` in unix(7).

# The timeout for connecting to the registrar. The kernel accepts a connection at once, unless the
# registrar has been suspended for long.
_CONNECT_S: Final = 1.0


class ChannelAddress(NamedTuple):
    address: str  # The name of a Unix socket, or the number of a port.
    secret: str

    def __repr__(self) -> str:
        return f"ChannelAddress({self.address!r})"


def listen() -> tuple[socket.socket, ChannelAddress]:
    if sys.platform == "linux" and hasattr(socket, "SO_PEERCRED"):
        listener = socket.socket(socket.AF_UNIX)
        address = f"waypost-{os.urandom(8).hex()}"
        listener.bind(f"\0{address}")
        listener.listen()
    else:
        listener = socket.create_server(("127.0.0.1", 0))
        address = str(listener.getsockname()[1])
    return listener, ChannelAddress(address, conceal(os.urandom(16).hex()))


def connect(registrar: ChannelAddress) -> _socket.socket:
    """Return a blocking connection to a registrar, or raise ``OSError``."""
    is_port = registrar.address.isdecimal()
    connection = _socket.socket(socket.AF_INET if is_port else socket.AF_UNIX)
    try:
        connection.settimeout(_CONNECT_S)
        connection.connect(
            ("127.0.0.1", int(registrar.address)) if is_port else f"\0{registrar.address}"
        )
        connection.settimeout(None)
        if is_port:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

        if foreign_peer(connection) is not None:
            raise PermissionError("The socket belongs to another user.")
        connection.sendall(f"{reveal(registrar.secret)}\n".encode())
    except OSError:
        connection.close()
        raise
    return connection


def foreign_peer(connection: Any) -> int | None:
    """Return the process at the other end, if its user is known to be neither ours nor root."""
    if connection.family == socket.AF_INET:
        return None
    raw = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    pid, user, _ = _CREDENTIALS.unpack(raw)
    return None if user in (0, os.geteuid()) else int(pid)


def variable_for(service: str, registrar: ChannelAddress) -> dict[str, str]:
    """Return the environment in which a program's hooks for a service find their registrar."""
    return {CHANNEL_VARIABLE: f"{registrar.address} {reveal(registrar.secret)} {service}"}


def _inherited() -> dict[str, ChannelAddress]:
    match os.environ.get(CHANNEL_VARIABLE, "").split(" ", 2):
        case [address, secret, service]:
            return {service: ChannelAddress(address, conceal(secret))}
        case _:
            return {}


# The services that an ancestor of this process registers, such as `waypost run`.
parent_registrars: Final = _inherited()
