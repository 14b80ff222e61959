"""Finds the address at which an application is served, and verifies that it responds.

Servers do not pass their port to the application, and a process may listen on several ports, such
as a metrics port or that of another application. Each port is therefore probed with a request that
names the service, and that only the wrapper of that service's application responds to.
"""

import os
import select
import socket
import ssl
import stat
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from waypost._client.registration import EVERYWHERE
from waypost._protocol.ip import is_loopback

PROBE_PATH: Final = "/.waypost-ready"
PROBE_HEADER: Final = "x-waypost-ready"
"""Marks the response to a probe. In a request, it names the service that must respond."""
_PROBE_S: Final = 1.0
"""The timeout for one probe request.

Probes go to the local machine and are retried, so a short timeout is enough.
"""
_DESCRIPTORS: Final = Path("/dev/fd")
"""The directory that lists this process's file descriptors. Windows has no equivalent."""


class Listening(NamedTuple):
    host: str
    """The bound address, or "" if the socket listens on all addresses."""
    port: int
    """The bound port, or 0 for a Unix socket."""
    is_tls: bool = False

    @property
    def is_private(self) -> bool:
        """Whether the socket is out of the reach of other machines."""
        return not self.port or is_loopback(self.host)

    @staticmethod
    def at(name: Any, is_tls: bool = False) -> "Listening":
        """Create a ``Listening`` from a socket address in the format of ``getsockname``."""
        if isinstance(name, str | bytes):
            return Listening("", 0)
        return Listening("" if name[0] in EVERYWHERE else name[0], name[1], is_tls)


def is_probe_for(service: str, requested: str | None) -> bool:
    """Return True if a service's hook must respond to a probe, given its ``PROBE_HEADER``.

    Otherwise, the hook passes the request on, because the application may have further hooks.
    """
    return not requested or requested == quote(service)


class AddressSearch:
    def __init__(self, port: int | None, service: str = "") -> None:
        """Prepare a search for the application's listening socket.

        If ``port`` is given, the search uses the socket on that port without sending an HTTP probe.
        Without ``service``, any application with a hook matches.
        """
        self._port = port
        self._probe = (
            f"GET {PROBE_PATH} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n"
            f"{PROBE_HEADER}: {quote(service)}\r\n\r\n"
        ).encode()
        self._foreign_addresses: set[object] = set()

    @property
    def has_foreign_responses(self) -> bool:
        """Whether a probe has been answered by something other than the hook."""
        return bool(self._foreign_addresses)

    def __call__(self) -> Listening | None:
        """Return the application's address, or None if the application is not serving yet.

        This call blocks while it probes the listening sockets.
        """
        if not _DESCRIPTORS.is_dir():
            return Listening("", self._port) if self._port and _accepts(self._port) else None
        # Sort the addresses so that all workers choose the same address.
        names = sorted(
            _listening_sockets().values(),
            key=lambda name: (Listening.at(name).is_private, str(name)),
        )
        for found in map(Listening.at, names):
            if self._port is not None and found.port in (self._port, 0):
                return found
        for name in names:
            if Listening.at(name).port and name not in self._foreign_addresses:
                # A timeout means that the server is listening but not accepting connections yet.
                # Ignore the timeout, so that the next search probes this address again.
                with suppress(TimeoutError):
                    for is_tls in (False, True):
                        head = _send(self._probe, name, is_tls)
                        if f"\n{PROBE_HEADER}:" in head:
                            return Listening.at(name, is_tls)
                        # Some TLS servers respond to a plaintext request with 400.
                        if head.startswith("http/") and head[9:12] != "400":
                            break
                    self._foreign_addresses.add(name)
        return None


def is_listening(port: int | None = None) -> bool:
    """Return False if this process is known to have no listening socket, or none on ``port``.

    Port 0 stands for a Unix socket.
    """
    if not _DESCRIPTORS.is_dir():
        return True
    return any(port in (None, Listening.at(name).port) for name in _listening_sockets().values())


def has_unaccepted_connections() -> bool:
    """Return True if a listening socket of this process has connections in its backlog.

    Stopping the server now would reset those connections. The affected clients could not safely
    retry, because they cannot determine whether their requests were processed.
    """
    if not _DESCRIPTORS.is_dir():
        return False
    waiting = select.poll()
    for descriptor in _listening_sockets():
        waiting.register(descriptor, select.POLLIN)
    return bool(waiting.poll(0))


def _listening_sockets() -> dict[int, Any]:
    names: dict[int, Any] = {}
    for descriptor in map(int, os.listdir(_DESCRIPTORS)):  # noqa: PTH208
        with suppress(OSError):
            if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                # SOCK_NONBLOCK keeps Python from changing the socket's blocking mode, even if a
                # default timeout is set. Gevent's socket class would change the mode too.
                kind = socket.SOCK_STREAM | getattr(socket, "SOCK_NONBLOCK", 0)
                borrowed = socket.SocketType(type=kind, fileno=descriptor)
                try:
                    if borrowed.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                        names[descriptor] = borrowed.getsockname()
                finally:
                    borrowed.detach()
    return names


def _accepts(port: int) -> bool:
    """Return True if a server on this machine accepts connections on the port."""
    for host in ("127.0.0.1", "::1", socket.gethostname()):
        with suppress(OSError), socket.create_connection((host, port), _PROBE_S):
            return True
    return False


def _send(request: bytes, name: Any, is_tls: bool) -> str:
    """Return the status line and headers of the response in lowercase, or "" if there is none."""
    head = ""
    host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(name[0], name[0])
    try:
        with ExitStack() as stack:
            connection = stack.enter_context(socket.create_connection((host, name[1]), _PROBE_S))
            if is_tls:
                context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
                # Skip certificate verification, because this probe connects to the current process.
                context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
                connection = stack.enter_context(context.wrap_socket(connection))
            connection.sendall(request)
            lines = stack.enter_context(connection.makefile("rb"))
            while line := lines.readline(4_096).strip():
                head += line.decode("latin-1").lower() + "\n"
                if not head.startswith("http/"):  # Another protocol may never send an empty line.
                    break
    except TimeoutError:
        raise
    except OSError:
        pass
    return head
