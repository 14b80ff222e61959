"""Explains why a port cannot be opened, and names the process that has it, if that is visible."""

import errno
import socket
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

from waypost._base.net.host_names import address_family
from waypost._base.net.host_port import join_host_port
from waypost._client.lifecycle.sockets import PROC, command_of, listening_process

# The maximum length of a process's command line in an error message. A longer one is cut.
_COMMAND_CHARS_MAX: Final = 80


class PortHolder(msgspec.Struct, frozen=True, gc=False):
    """A process that is listening on a port."""

    pid: int
    command: str

    def __str__(self) -> str:
        is_short = len(self.command) <= _COMMAND_CHARS_MAX
        command = self.command if is_short else self.command[: _COMMAND_CHARS_MAX - 3] + "..."
        return f"process {self.pid} ({command})"


def find_holder(port: int, proc: Path = PROC) -> PortHolder | None:
    """Return the process that is listening on ``port``, or None if it cannot be determined."""
    pid = listening_process(port, proc)
    return None if pid is None else PortHolder(pid, command_of(pid, proc))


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
            other = options.setdefault(port, option)
            if other != option:
                return (
                    f"Cannot listen on port {port} for both {other} and {option}. Set one of "
                    "these options to another port."
                )
            if _is_taken(host, port, also_udp=option == "--dns-port"):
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


def _is_taken(host: str, port: int, *, also_udp: bool) -> bool:
    kinds = [socket.SOCK_STREAM, socket.SOCK_DGRAM] if also_udp else [socket.SOCK_STREAM]
    for kind in kinds:
        with socket.socket(address_family(host), kind) as trial:
            # On Windows, SO_REUSEADDR would allow binding a port on which another socket listens.
            if kind == socket.SOCK_STREAM and sys.platform != "win32":
                trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                trial.bind((host, port))
            except OSError as error:
                return error.errno == errno.EADDRINUSE
    return False
