"""Finds the address at which an application is served, and verifies that it responds.

Servers do not pass their port to the application, and a process may listen on several ports, such
as a metrics port or that of another application. Each port is therefore probed with a request that
names the service, and that only the wrapper of that service's application responds to.

The port in ``port=`` may belong to another process, such as the proxy of Ray Serve. A response from
that port is not enough, because a script that imports the application would receive it too. The
probe must also have arrived in this process.
"""

import os
import re
import socket
import ssl
from collections.abc import Callable, Collection
from contextlib import ExitStack, suppress
from time import monotonic
from typing import Any, Final, Literal, NamedTuple
from urllib.parse import quote

from waypost._client.host_names import is_ip_address
from waypost._client.own_host import routed_address
from waypost._protocol.destinations import destination_of, host_of
from waypost._protocol.instance_address import EVERYWHERE
from waypost._protocol.ip import is_loopback
from waypost._protocol.os_errors import failure_reason
from waypost._protocol.readiness import PROBE_PATH
from waypost.integrations._inbound.own_sockets import SocketAddress, own_addresses
from waypost.model import Instance

PROBE_HEADER: Final = "x-waypost-ready"
"""Marks the response to a probe. In a request, it names the service that must respond."""
_PROBE_S: Final = 1.0
"""The timeout for one probe request.

Probes go to the local machine and are retried, so a short timeout is enough.
"""
_CONNECT_S: Final = 0.2
"""The timeout for a connection to this machine. Windows takes two seconds to report a refusal."""
_VERIFY_S: Final = 3.0
"""The timeout for the only probe of a registered address, which may be on another machine."""
_UNCONFIRMED_S: Final = 3.0
"""How long a server probes for its hook before it relies on ``port=`` alone.

That is long enough for a proxy to add a route, and ends before the warning about a delay is due.
"""
_HEAD_BYTES_MAX: Final = 65_536
"""The limit for the headers of a response, which may come from any program."""
_GATEWAY_ERRORS: Final = (b"502", b"503", b"504")
"""The statuses with which a proxy reports that it cannot reach its server."""
_METRICS_TYPE: Final = re.compile(rb"\ncontent-type: *text/plain; *version=")
"""Prometheus's text format, which its exporters return for any path."""

Evidence = Literal["imported", "loaded", "started"]
"""The evidence that this process serves the application.

Any script may have "imported" it. A server has "loaded" it, but may serve another application. Only
the server that runs it has "started" it.
"""
_Reply = Literal[
    "hook",
    "hook over tls",
    "http",
    "gateway error",
    "metrics",
    "other protocol",
    "nothing",
    "timeout",
]
_HOOK_REPLIES: Final = ("hook", "hook over tls")

_probed: Final[set[str]] = set()
"""The services for which a probe has arrived in this process."""


class Listening(NamedTuple):
    host: str
    """The bound address, or "" if the socket listens on all addresses."""
    port: int
    """The bound port, or 0 for a Unix socket."""
    is_tls: bool = False
    is_own: bool = True
    """Whether the socket belongs to this server, and not to a proxy."""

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


def is_probe(method: str, path: str, root_path: str = "") -> bool:
    """Return True for a readiness request. All other requests belong to the application.

    ``root_path`` is the prefix at which the application is served, which ``path`` may include.
    """
    return (
        path.endswith(PROBE_PATH)
        and path.removesuffix(PROBE_PATH) in ("", root_path, _script_name())
        and method in ("GET", "HEAD")
    )


def _script_name() -> str:
    """Return the prefix of this process's own probes. Gunicorn rejects a path without it."""
    return os.environ.get("SCRIPT_NAME", "").rstrip("/")


def is_probe_for(service: str, requested: str | None) -> bool:
    """Return True if a service's hook must respond to a probe, given its ``PROBE_HEADER``.

    Otherwise, the hook passes the request on, because the application may have further hooks.
    """
    if requested == quote(service):
        _probed.add(service)
        return True
    return not requested


class AddressSearch:
    def __init__(
        self,
        port: int | None,
        service: str,
        host: str | None = None,
        evidence: Evidence = "imported",
        *,
        inherited: Collection[SocketAddress] = (),
        probes_unix: bool = False,
        may_listen_on: Callable[[int], bool] = lambda _: True,
    ) -> None:
        """Prepare a search for the application's listening socket.

        Args:
            port: The hook's option. A socket of this process on that port needs no HTTP probe.
            service: The service whose hook must respond.
            host: The hook's option, which may be the only address of a proxy.
            evidence: Decides whether a missing socket is reported, and whether ``port`` is used
                if no probe reaches the hook.
            inherited: The sockets from before a fork, which another process may be serving.
            probes_unix: Whether to probe Unix sockets even though there is no ``port`` to register.
            may_listen_on: Returns False for a port that belongs to another server in this process.
        """
        self._may_listen_on = may_listen_on
        _probed.discard(service)  # An earlier probe may have reached an earlier server.
        self._inherited, self._probes_unix = inherited, probes_unix or port is not None
        self._port, self._service = port, service
        self._is_server, self._has_started = evidence != "imported", evidence == "started"
        self._hosts = [host] if host and is_ip_address(host) else []
        self._replies: dict[SocketAddress, _Reply] = {}
        """The latest reply of each socket of this process that has accepted a connection."""
        self._proxy_reply: _Reply | None = None
        self._began_s: float | None = None
        self._probes_again_s = 0.0

    @property
    def has_replies(self) -> bool:
        """Whether a socket of this process has accepted a probe that no hook responded to."""
        return bool(self._replies)

    def __call__(self) -> Listening | str:
        """Return the application's address, or the reason why it has none yet.

        The reason is "" if the process does not appear to be a server. This call blocks while it
        probes the listening sockets.
        """
        try:
            names, problem = _preferred_addresses(), ""
        except OSError as error:
            names = []
            problem = f"the sockets of this process cannot be listed ({error}). Pass port=."
        names = [name for name in names if self._may_listen_on(name[1])]
        return self._find_own(names) or self._find_proxy() or problem or self._why_missing()

    def _find_own(self, names: list[SocketAddress]) -> Listening | None:
        for name in names:
            # The socket may only be bound so far.
            if name[1] == self._port and name not in self._inherited and accepts_connections(name):
                return Listening.at(name)
        for name in names:
            # A timeout means that the server is not accepting connections yet, so probe it again.
            if (name[1] or self._probes_unix) and self._replies.get(name, "timeout") == "timeout":
                with suppress(OSError):
                    reply = _probe(name, self._service)
                    is_here = name not in self._inherited or self._service in _probed
                    if reply in _HOOK_REPLIES and is_here:
                        return Listening.at(name, reply == "hook over tls")
                    self._replies[name] = reply
        return None

    def _find_proxy(self) -> Listening | None:
        """Return the address of ``port`` if the application is served without a known socket."""
        if self._port is None:
            return None
        self._began_s = self._began_s or monotonic()
        # A script must not send a stream of requests to the server that owns the port. A proxy may
        # respond with 502 until the application has loaded, so the pauses double instead.
        is_due = self._proxy_reply not in _HOOK_REPLIES and monotonic() >= self._probes_again_s
        if self._has_started or self._proxy_reply is None or is_due:
            self._proxy_reply = self._probe_proxy(self._port)
            self._probes_again_s = 2 * monotonic() - self._began_s
        is_confirmed = self._proxy_reply in _HOOK_REPLIES and self._service in _probed
        is_late = monotonic() > self._began_s + _UNCONFIRMED_S
        if not (is_confirmed or (is_late and self._may_hide_hook())):
            return None
        with suppress(OSError):  # The server may have opened the port during the probe.
            if any(port == self._port for _, port in own_addresses()):
                return None
        return Listening("", self._port, self._proxy_reply == "hook over tls", is_own=False)

    def _may_hide_hook(self) -> bool:
        """Return True if the application appears to be served where no probe can reach it."""
        if self._has_started:
            return bool(self._replies) or self._proxy_reply not in (None, *_HOOK_REPLIES)
        # An HTTP response on a TCP port may come from a layer in front of the hook, or from another
        # application that only imports this one. In the second case, the proxy has no server.
        return self._is_server and any(
            not port
            or reply in ("nothing", "other protocol")
            or reply == self._proxy_reply == "http"
            for (_, port), reply in self._replies.items()
        )

    def _probe_proxy(self, port: int) -> _Reply | None:
        for host in filter(None, (*self._hosts, "127.0.0.1", "::1", routed_address("ipv4"))):
            with suppress(OSError):
                return _probe((host, port), self._service, _host_header(self._service, host, port))
        return None

    def _why_missing(self) -> str:
        ports = {
            name[1]
            for name, reply in self._replies.items()
            if name[1]
            and name not in self._inherited
            and reply not in ("other protocol", "metrics")
        }
        if ports:
            fix = (
                "If the request cannot reach the hook, pass the server's port with port=."
                if self._port is None
                else f"Also check that port {self._port} forwards that request to this server."
            )
            return (
                f"the application does not respond to GET {PROBE_PATH} on port "
                f"{' or '.join(map(str, sorted(ports)))}. Serve the object that the hook returns. "
                f"{fix}"
            )
        if not self._is_server:
            return ""
        if self._port is None:
            return (
                "this process has no TCP socket that accepts HTTP/1.1. Check that no firewall "
                "blocks connections from this machine. If it is served through another process or "
                "protocol, pass the port that consumers use with port=."
            )
        return (
            f"this process has no HTTP socket, and receives no requests from port "
            f"{self._port}. Start the server or its proxy, or correct port=."
        )


def listener_on(port: int) -> Listening:
    """Return the address of a port on which a running server claims to listen."""
    with suppress(OSError):  # The registered address is verified in any case.
        for name in _preferred_addresses():
            if name[1] == port:
                return Listening.at(name)
    return Listening("", port)


def is_listening(port: int) -> bool:
    """Return False if this process is known to have no socket on a port. 0 is a Unix socket."""
    try:
        return any(port == own for _, own in own_addresses())
    except OSError:  # The search reports this error.
        return True


def accepts_connections(address: SocketAddress) -> bool:
    with suppress(OSError), _connect(address, _CONNECT_S):
        return True
    return False


def has_closed(found: Listening) -> bool:
    """Return True if this process has closed the socket that a search has found."""
    return found.is_own and not is_listening(found.port)


def why_unverified(address: SocketAddress, service: str, *, is_http: bool) -> str:
    """Return the reason to doubt that a registered address leads to this service, or ""."""
    try:
        with suppress(OSError):
            # The only port of a server needs no probe, which client certificates would block.
            names = own_addresses()
            if {port for _, port in names} == {address[1]}:
                is_http &= not any(host in (*EVERYWHERE, address[0]) for host, _ in names)
        if not is_http:
            _connect(address, _VERIFY_S).close()
            return ""
        host_header = _host_header(service, *address)
        if _probe(address, service, host_header, _VERIFY_S, _VERIFY_S) in _HOOK_REPLIES:
            return ""
        if _probe(address, "", host_header, _VERIFY_S, _VERIFY_S) in _HOOK_REPLIES:
            return "another service responds there"
    except OSError as error:
        return f"this machine cannot connect to it ({failure_reason(error)})"
    return f"the application does not respond to GET {PROBE_PATH} there"


def _host_header(service: str, host: str, port: int) -> str:
    """Return the ``Host`` header that consumers send, by which a proxy may choose its server."""
    instance = Instance(service, "", host, port)
    return destination_of(instance, host_of(service) or "localhost").authority


def _preferred_addresses() -> list[SocketAddress]:
    """Return the addresses of this process, sorted so that all workers choose the same one."""

    def preference(name: SocketAddress) -> tuple[object, ...]:
        found = Listening.at(name)
        return not found.port, found.is_private, bool(found.host), name

    return sorted(own_addresses(), key=preference)


def _connect(name: SocketAddress, timeout_s: float) -> socket.socket:
    host, port = name
    if port:  # Windows cannot connect to a wildcard address.
        host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)
        return socket.create_connection((host, port), timeout_s)
    with ExitStack() as stack:
        connection = stack.enter_context(socket.socket(socket.AF_UNIX))
        connection.settimeout(timeout_s)
        connection.connect(host)
        stack.pop_all()
    return connection


def _probe(
    name: SocketAddress,
    service: str,
    host_header: str = "localhost",
    connect_s: float = _CONNECT_S,
    reply_s: float = _PROBE_S,
) -> _Reply:
    """Probe an address for a service's hook, or for any hook. Raise OSError if connecting fails."""
    reply: _Reply = "nothing"
    for is_tls in (False, True):
        with _connect(name, connect_s) as connection:
            connection.settimeout(reply_s)
            try:
                head = _send(connection, service, host_header, is_tls)
            except TimeoutError:
                return "timeout"
            except OSError:  # A TLS server may reset the connection, and any other the handshake.
                continue
        if f"\n{PROBE_HEADER}:".encode() in head:
            return "hook over tls" if is_tls else "hook"
        if head.startswith(b"http/"):
            if _METRICS_TYPE.search(head):
                return "metrics"
            reply = "gateway error" if head[9:12] in _GATEWAY_ERRORS else "http"
            if head[9:12] != b"400":  # Some TLS servers respond to a plaintext request with 400.
                break
        elif head and not head.startswith(b"\x15"):  # Others send a TLS alert.
            return "other protocol"
    return reply


def _send(connection: socket.socket, service: str, host_header: str, is_tls: bool) -> bytes:
    """Send a probe, and return the status line and headers of the response in lowercase."""
    if is_tls:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        # Skip certificate verification, because the probe carries no secret.
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        connection = context.wrap_socket(connection)
    prefix = quote(_script_name(), "/%")
    with connection:
        connection.sendall(
            f"GET {prefix}{PROBE_PATH} HTTP/1.1\r\nHost: {host_header}\r\nConnection: close\r\n"
            f"{PROBE_HEADER}: {quote(service)}\r\n\r\n".encode()
        )
        head = b""
        # Another protocol may never send an empty line.
        while b"http/".startswith(head[:5]) and b"\r\n\r\n" not in head:
            if not (chunk := connection.recv(_HEAD_BYTES_MAX - len(head))):
                break
            head += chunk.lower()
    return head.partition(b"\r\n\r\n")[0]
