"""Reads which processes exist, and on which addresses they listen.

On Linux, the kernel lists the inode of each socket, and its process has a link to that inode in its
``fd`` directory in /proc (see proc(5)). Other systems use psutil.

psutil 7.2 would be dearer on Linux. Its import takes 11 ms and 0.9 MiB in each ``waypost run``, and
a scan of 9 processes with 400 sockets took 21 ms instead of 20 ms. It also lacks a socket's accept
queue and its user.
"""

import contextlib
import os
import socket
import struct
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from waypost._base.net.ip import is_loopback
from waypost._base.os.supervision import parents, status_of
from waypost._base.protocol.instance_address import EVERYWHERE
from waypost._client.lifecycle.sock_diag import LISTEN, TcpSocket, tcp_sockets
from waypost.errors import Invalid

if sys.platform != "linux":
    lazy import psutil

# The indexes of the fields that ``status_of`` returns
_PARENT = 1
_USER_TIME = 11
_SYSTEM_TIME = 12

PROC: Final = Path("/proc")
# The indexes of the fields in a row of /proc/net/tcp
_LOCAL = 1
_STATE = 3
_QUEUES = 4
_INODE = 9
_USER: Final = 7
_TCP: Final = ("tcp", "tcp6")
_UDP: Final = ("udp", "udp6")
_LISTEN: Final = "0A"


def descendants() -> list[int]:
    """Return the children of this process, their children, and so on."""
    if sys.platform != "linux":
        return [child.pid for child in psutil.Process().children(recursive=True)]

    pid = os.getpid()
    has_lists = (PROC / f"{pid}/task/{pid}/children").exists()  # A kernel may lack them.
    parent_of = {} if has_lists else parents()  # This reads a file of every process.
    family = [pid]
    for member in family:  # The list grows during this breadth-first search.
        family += _listed_children(member)
        family += (child for child, parent in parent_of.items() if parent == member)
    return family[1:]


def _listed_children(pid: int) -> Iterator[int]:
    with contextlib.suppress(OSError):  # The process or one of its threads may have exited.
        for thread in (PROC / f"{pid}/task").iterdir():
            with contextlib.suppress(OSError):
                yield from map(int, (thread / "children").read_bytes().split())


def is_descendant(pid: int) -> bool:
    """Return True if a Linux process descends from this one."""
    while pid != os.getpid() and (fields := status_of(pid)):
        pid = int(fields[_PARENT])
    return pid == os.getpid()


def cpu_time(pid: int) -> float:
    """Return a number that grows while a process computes, or 0 if it cannot be read."""
    if sys.platform != "linux":
        with contextlib.suppress(psutil.Error):
            times = psutil.Process(pid).cpu_times()
            return float(times.user + times.system)

    ticks = status_of(pid)[_USER_TIME : _SYSTEM_TIME + 1]  # Empty if the process has exited.
    return sum(map(int, ticks))


class Listening(NamedTuple):
    """The address on which a server listens, which may differ from the one that consumers call."""

    host: str  # The bound address, or "" if the socket listens on all addresses.
    port: int  # The bound port, or 0 for a Unix socket.
    is_tls: bool = False
    protocol: str = ""  # The protocol, "http" or "grpc", if a hook knows it.

    @property
    def is_private(self) -> bool:
        return not self.port or is_loopback(self.host)

    @staticmethod
    def at(name: Any, is_tls: bool = False) -> Listening:
        """Create a ``Listening`` from a socket address in the format of ``getsockname``."""
        if isinstance(name, str | bytes | int) or not name[1]:
            return Listening(host="", port=0)  # A Unix socket has no port.

        host, port, *_ = name
        return Listening("" if host in EVERYWHERE else host, int(port), is_tls)


def preferred(addresses: Iterable[Listening], port: int | None = None) -> Listening:
    """Return the address with the given port, or else the one that most consumers can reach."""

    def rank(address: Listening) -> tuple[object, ...]:
        """Return the drawbacks of an address, beginning with the most serious one."""
        has_other_port = address.port != port
        is_unix = not address.port
        is_ipv6 = ":" in address.host
        return has_other_port, is_unix, address.is_private, is_ipv6, address

    return min(addresses, key=rank)


def open_ready_port(port: int) -> socket.socket:
    """Listen on all addresses, because a kubelet uses the pod's. Raise ``Invalid`` on failure."""
    has_ipv6 = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if has_ipv6 else socket.AF_INET
    try:
        return socket.create_server(("", port), family=family, dualstack_ipv6=has_ipv6)
    except OSError as error:
        raise Invalid(
            f"Cannot open the readiness port {port} ({os.strerror(error.errno or 0).lower()}). "
            "Give each instance on this machine a free port of its own.",
            field="ready_port",
        ) from None


def listeners_of(pids: Iterable[int]) -> set[Listening]:
    """Return the TCP addresses on which some processes listen."""
    if sys.platform != "linux":
        addresses: set[Listening] = set()
        for pid in pids:
            with contextlib.suppress(psutil.Error):
                for connection in psutil.Process(pid).net_connections("tcp"):
                    if connection.status == psutil.CONN_LISTEN:
                        addresses.add(Listening.at(connection.laddr))
        return addresses

    files: set[str] = set()
    for pid in pids:
        files.update(_open_files(PROC / str(pid)))
    if not any(file.startswith("socket:") for file in files):
        return set()
    return {_address_of(each) for each in _listeners() if f"socket:[{each.inode}]" in files}


def loopback_users(port: int) -> set[int]:
    """Return the ids of the Linux users whose sockets accept a port's connections on loopback."""
    users = set[int]()
    for listener in _listeners(port):
        address = _address_of(listener)
        if not address.host or address.is_private:
            users.add(listener.user)
    return users


def own_listener(port: int) -> Listening | None:
    """Return the address at which this process listens on a port, if it does."""
    addresses = [address for address in listeners_of([os.getpid()]) if address.port == port]
    return preferred(addresses) if addresses else None


def listening_process(port: int, proc: Path = PROC) -> int | None:
    """Return the process that listens on a port, unless it belongs to another user."""
    if sys.platform != "linux":
        # On macOS, only root may list the sockets of all processes at once.
        for other in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                sockets = other.net_connections("tcp")
                listening = (sock for sock in sockets if sock.status == psutil.CONN_LISTEN)
                if any(sock.laddr.port == port for sock in listening):
                    return other.pid
        return None

    targets = {f"socket:[{each.inode}]" for each in _listeners_in(proc) if each.port == port}
    if not targets:
        return None

    for process in proc.iterdir():
        if process.name.isdigit() and not targets.isdisjoint(_open_files(process)):
            return int(process.name)
    return None


def command_of(pid: int, proc: Path = PROC) -> str:
    if sys.platform != "linux":
        with contextlib.suppress(psutil.Error):
            return " ".join(psutil.Process(pid).cmdline())

    with contextlib.suppress(OSError):
        words = (proc / str(pid) / "cmdline").read_bytes().rstrip(b"\0").split(b"\0")
        return b" ".join(words).decode("utf-8", "replace")
    return "unknown command"


def count_waiting(port: int) -> int:
    """Return the number of connections waiting in the accept queue of ``port``."""
    return sum(listener.unread for listener in _listeners(port))


def takes_datagrams(port: int) -> bool:
    return any(_hex_after_colon(fields[_LOCAL]) == port for fields in _rows(_UDP, PROC))


def _address_of(listener: TcpSocket) -> Listening:
    return Listening.at((listener.host.removeprefix("::ffff:"), listener.port))


def _listeners(port: int | None = None) -> list[TcpSocket]:
    """Return the machine's listening sockets, or those on one port."""
    try:
        # Reading /proc/net/tcp walks the kernel's table of all connections, even if it is empty.
        listeners = tcp_sockets(LISTEN, port or 0)
    except OSError:  # A sandbox may lack sock_diag.
        listeners = list(_listeners_in(PROC))
    return [listener for listener in listeners if port in (None, listener.port)]


def _listeners_in(proc: Path) -> Iterator[TcpSocket]:
    for fields in _rows(_TCP, proc):
        if fields[_STATE] == _LISTEN:
            digits, _, port = fields[_LOCAL].partition(":")
            # The kernel prints an address as 32-bit numbers in the machine's byte order.
            words = struct.iter_unpack("!I", bytes.fromhex(digits))
            raw = b"".join(struct.pack("=I", *word) for word in words)
            yield TcpSocket(
                socket.inet_ntop(socket.AF_INET if len(raw) == 4 else socket.AF_INET6, raw),
                int(port, 16),
                is_listener=True,
                unread=_hex_after_colon(fields[_QUEUES]),
                unsent=0,
                user=int(fields[_USER]),
                inode=int(fields[_INODE]),
            )


def _hex_after_colon(field: str) -> int:
    """Return the port of an "ADDRESS:PORT" field, or the second of the "SEND:RECEIVE" queues."""
    _, _, digits = field.rpartition(":")
    return int(digits, 16)


def _rows(tables: tuple[str, ...], proc: Path) -> Iterator[list[str]]:
    """Yield one row at a time, because the tables list all sockets of the machine."""
    for table in tables:
        with contextlib.suppress(OSError), (proc / "net" / table).open(encoding="ascii") as lines:
            next(lines, None)  # Skip the header.
            yield from map(str.split, lines)


def _open_files(process: Path) -> Iterator[str]:
    with contextlib.suppress(OSError):  # Skip a process that has exited or belongs to another user.
        for descriptor in os.listdir(f"{process}/fd"):  # noqa: PTH208  (Path is slower)
            with contextlib.suppress(OSError):
                yield os.readlink(f"{process}/fd/{descriptor}")  # noqa: PTH115
