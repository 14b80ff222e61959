"""Helpers for finding out whether a port is in use and which process is listening on it.

The lookup uses Linux's /proc (see proc(5)). ``net/tcp`` lists the inode of the listening socket,
and the owning process has a link to that inode in its ``fd`` directory. Other systems use psutil.
The owner cannot be found if it belongs to another user.
"""

import contextlib
import errno
import socket
import struct
import sys
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

import msgspec

from waypost._client.host_names import address_family
from waypost._protocol.host_port import join_host_port

_PROC: Final = Path("/proc")
_TCP: Final = ("tcp", "tcp6")
_UDP: Final = ("udp", "udp6")
_LOCAL, _STATE, _QUEUES, _INODE = 1, 3, 4, 9
_LISTEN: Final = "0A"
_COMMAND_CHARS_MAX: Final = 80
"""The maximum length of a process's command line in an error message.

Longer command lines are truncated to keep the message readable.
"""


class PortHolder(msgspec.Struct, frozen=True, gc=False):
    """A process that is listening on a port."""

    pid: int
    command: str

    def __str__(self) -> str:
        is_short = len(self.command) <= _COMMAND_CHARS_MAX
        command = self.command if is_short else self.command[: _COMMAND_CHARS_MAX - 3] + "..."
        return f"process {self.pid} ({command})"


def find_holder(port: int, proc: Path = _PROC) -> PortHolder | None:
    """Return the process that is listening on ``port``, or None if it cannot be determined."""
    if sys.platform != "linux":
        import psutil

        # On macOS, only root may list the sockets of all processes at once.
        for each in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                sockets = each.net_connections("tcp")
                if any(s.status == psutil.CONN_LISTEN and s.laddr.port == port for s in sockets):
                    return PortHolder(each.pid, " ".join(each.cmdline()))
        return None
    inodes = {fields[_INODE] for fields in _listening(port, proc)}
    if not inodes:
        return None
    targets = {f"socket:[{inode}]" for inode in inodes}
    for process in proc.iterdir():
        if process.name.isdigit() and not targets.isdisjoint(_open_files(process)):
            return PortHolder(int(process.name), _command_of(process))
    return None


def listen_problem(error: OSError, host: str, ports: Mapping[str, int | None]) -> str:
    """Format a startup error as one line, with a suggested fix if there is one."""
    reason = (error.strerror or str(error)).lower()
    if error.filename is not None:
        return f"Cannot use {error.filename} ({reason}). Choose another --data-dir."
    if error.errno == errno.EADDRINUSE:
        options = dict[int, str]()
        for option, port in ports.items():
            if not port:
                continue
            if (other := options.setdefault(port, option)) != option:
                return (
                    f"Cannot listen on port {port} for both {other} and {option}. Set one of "
                    "these options to another port."
                )
            if _is_taken(host, port, by_udp=option == "--dns-port"):
                return (
                    f"Cannot listen on {join_host_port(host, port)} because it is in use by "
                    f"{find_holder(port) or 'another process'}. Stop that process, or choose "
                    f"another port with {option} ({option} 0 picks a free port)."
                )
    if error.errno == errno.EADDRNOTAVAIL:
        return (
            f"Cannot listen on {host} because it is not an address of this machine. Check --host."
        )
    if error.errno == errno.EACCES and sys.platform == "win32":
        return (
            f"Cannot listen on {host}, because Windows or another program has reserved a port. "
            "Choose other ports, or see 'netsh interface ipv4 show excludedportrange tcp'."
        )
    if error.errno == errno.EACCES:
        return f"Cannot listen on {host} ({reason}). Ports below 1024 require elevated privileges."
    return f"Cannot listen on {host} ({reason})."


def _is_taken(host: str, port: int, *, by_udp: bool) -> bool:
    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM)[: 1 + by_udp]:
        with socket.socket(address_family(host), kind) as trial:
            # On Windows, SO_REUSEADDR would allow binding a port on which another socket listens.
            if kind == socket.SOCK_STREAM and sys.platform != "win32":
                trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                trial.bind((host, port))
            except OSError as error:
                return error.errno == errno.EADDRINUSE
    return False


def count_waiting(port: int) -> int:
    """Return the number of connections waiting in the accept queue of ``port``."""
    return sum(int(fields[_QUEUES].rpartition(":")[2], 16) for fields in _listening(port, _PROC))


def listeners_of(pids: Iterable[int]) -> set[tuple[str, int]]:
    """Return the TCP addresses on which some Linux processes listen."""
    files = {file for pid in pids for file in _open_files(_PROC / str(pid))}
    addresses: set[tuple[str, int]] = set()
    for fields in _rows(_TCP, _PROC):
        if fields[_STATE] == _LISTEN and f"socket:[{fields[_INODE]}]" in files:
            digits, _, port = fields[_LOCAL].partition(":")
            # The kernel prints an address as 32-bit numbers in the machine's byte order.
            words = struct.iter_unpack("!I", bytes.fromhex(digits))
            raw = b"".join(struct.pack("=I", *word) for word in words)
            host = socket.inet_ntop(socket.AF_INET if len(raw) == 4 else socket.AF_INET6, raw)
            addresses.add((host.removeprefix("::ffff:"), int(port, 16)))
    return addresses


def takes_datagrams(port: int) -> bool:
    """Return True if a UDP socket is bound to ``port``."""
    return bool(_sockets(port, _UDP, _PROC))


def _listening(port: int, proc: Path) -> list[list[str]]:
    return [fields for fields in _sockets(port, _TCP, proc) if fields[_STATE] == _LISTEN]


def _sockets(port: int, tables: tuple[str, ...], proc: Path) -> list[list[str]]:
    """Return the fields of each /proc/net row that describes a socket bound to ``port``."""
    return [row for row in _rows(tables, proc) if int(row[_LOCAL].rpartition(":")[2], 16) == port]


def _rows(tables: tuple[str, ...], proc: Path) -> list[list[str]]:
    found: list[list[str]] = []
    for table in tables:
        with contextlib.suppress(OSError):
            lines = (proc / "net" / table).read_text("ascii").splitlines()[1:]
            found += [line.split() for line in lines]
    return found


def _open_files(process: Path) -> Iterator[str]:
    with contextlib.suppress(OSError):  # Skip a process that has exited or belongs to another user.
        for descriptor in (process / "fd").iterdir():
            with contextlib.suppress(OSError):
                yield str(descriptor.readlink())


def _command_of(process: Path) -> str:
    with contextlib.suppress(OSError):
        words = (process / "cmdline").read_bytes().rstrip(b"\0").split(b"\0")
        return b" ".join(words).decode("utf-8", "replace")
    return "unknown command"
