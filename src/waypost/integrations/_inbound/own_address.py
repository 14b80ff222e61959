"""Finds the address at which an application is served, and verifies that it responds.

Servers do not pass their port to the application, and a process may listen on several ports, such
as a metrics port or that of another application. Each port is therefore probed with a request that
names the service, and that only the wrapper of that service's application responds to.
"""

import socket
import ssl
from contextlib import ExitStack, suppress
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from waypost._client.registration import EVERYWHERE
from waypost._protocol.ip import is_loopback
from waypost.integrations._inbound.own_sockets import SocketAddress, own_addresses

PROBE_PATH: Final = "/.waypost-ready"
PROBE_HEADER: Final = "x-waypost-ready"
"""Marks the response to a probe. In a request, it names the service that must respond."""
_PROBE_S: Final = 1.0
"""The timeout for one probe request.

Probes go to the local machine and are retried, so a short timeout is enough.
"""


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
        if isinstance(name, str | bytes) or not name[1]:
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
        # Sort the addresses so that all workers choose the same address.
        names = sorted(own_addresses(), key=_preference)
        for name in names:
            if (
                self._port is not None
                and name[1] in (self._port, 0)
                and (not name[1] or _accepts(name))
            ):
                return Listening.at(name)
        for name in names:
            if Listening.at(name).port and name not in self._foreign_addresses:
                # The server may not be accepting connections yet, so the next search tries again.
                with suppress(TimeoutError, ConnectionRefusedError):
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
    return any(port in (None, own) for _, own in own_addresses())


def _preference(name: SocketAddress) -> tuple[object, ...]:
    found = Listening.at(name)
    return not found.port, found.is_private, bool(found.host), name


def _accepts(name: SocketAddress) -> bool:
    host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(name[0], name[0])
    with suppress(OSError), socket.create_connection((host, name[1]), _PROBE_S):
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
    except (TimeoutError, ConnectionRefusedError):
        raise
    except OSError:
        pass
    return head
