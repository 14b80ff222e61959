"""Decides whether a call that has reached this process was meant for another service.

A hook rejects a call whose target (see ``call_target``) has this server's address but another
service's name. There are two exceptions, in which the other name is accepted:

- The process has another hook with that name, which may belong to the same server.
- The process has itself registered that name at the port.

A hook's name lacks the default namespace, which the process may know only once it has connected.
Until then, the hook accepts its name in every namespace.
"""

from math import inf
from socket import gethostname
from time import monotonic
from typing import Final
from urllib.parse import unquote
from weakref import WeakSet

from waypost._base.protocol.calls.call_target import REJECTED_HEADER
from waypost._client.lifecycle.sockets import Listening
from waypost.errors import Invalid
from waypost.model import namespace_of, qualified, validate_service
lazy from waypost._base.net.host_names import is_ip_address
lazy from waypost._client.provider.desired_state import is_registered_here
lazy from waypost._client.provider.own_host import may_be_local

REJECTION: Final = "The call was meant for another service. Send it to another instance."

# How much of a rejected call's body a hook reads before it responds. If a body is left unread, some
# servers reset the connection before the client sees the response. The limit exceeds the bodies
# that programs hold in memory, and bounds the work that a client can cause.
DISCARDED_BYTES_MAX: Final = 64 << 20


class HookedService:
    """The name and address of one hook in this process."""

    def __init__(self, service: str, host: str | None, port: int | None) -> None:
        """Record a hook, with the host and port that the user has set, if any."""
        self.service = service
        self._host = host
        self._port = port
        self._full_name = ""  # The name with its namespace, or "" until the namespace is known.
        self._started_s = inf  # When the server began to start, or infinity if it has not.
        self._stopped_s = inf  # When the server began to stop, or infinity if it has not.
        self.socket: Listening | None = None  # Where the server listens, once that is known.
        _hooks.add(self)

    def note_full_name(self, name: str, full_name: str) -> None:
        """Record the full name of the hook, which the program calls ``name``."""
        self._full_name = full_name
        _full_names[name] = full_name

    def note_address(self, host: str, port: int) -> None:
        """Record the address at which the server is registered."""
        self._host = host
        self._port = port

    def has_name(self, service: str) -> bool:
        """Return True if a full name is this hook's, or may turn out to be."""
        if self._full_name:
            return service == self._full_name
        return service == qualified(self.service, namespace_of(service))

    def note_start(self) -> None:
        """Record that the hook has begun to register its server."""
        if not self.is_running:
            self._started_s = monotonic()
            self._stopped_s = inf

    def note_stop(self) -> None:
        self._stopped_s = min(self._stopped_s, monotonic())

    @property
    def _has_started(self) -> bool:
        return self._started_s < inf

    @property
    def is_running(self) -> bool:
        return self._has_started and self._stopped_s == inf

    @property
    def port(self) -> int | None:
        """The port that the hook registers, or None if it is not known in this process."""
        if self._port:
            return self._port
        return self.socket.port if self.socket else None

    def is_at(self, host: str, port: int) -> bool:
        """Return True if a host leads to this server, given that the port does."""
        if host == self._host:
            return True
        if not is_ip_address(host):  # A lookup would block, so only recognize the machine's names.
            return _first_label(host) in ("localhost", _first_label(gethostname()))
        if self.socket is not None and self.socket.host and self.socket.port == port:
            return host == self.socket.host
        return may_be_local(host)

    def may_share_server(self, other: HookedService, port: int) -> bool:
        """Return True if the other hook may serve a call for ``port`` that has reached this one."""
        if other.port not in (None, port):
            return False
        if not self._has_started:  # Without a start time, nothing rules the other hook out.
            return True
        # A hook that never ran together with this one belongs to an unused or an earlier server.
        has_stopped_earlier = other._stopped_s <= self._started_s  # This is False while it runs.
        return other._has_started and not has_stopped_earlier


_hooks: Final[WeakSet[HookedService]] = WeakSet()

# The full name for the name of each hook, which lets most calls pass after one lookup.
_full_names: Final[dict[str, str]] = {}


def rejected_target(name: str, targets: str, local_port: object) -> str:
    """Return the target of a call if the hook for ``name`` must reject it, or else "".

    ``targets`` is the value of the header, and ``local_port`` is the port of the call's connection.
    """
    # A target has the form "SERVICE@HOST:PORT". If the header has several, the last one counts.
    target = targets.rpartition(",")[2].strip()
    quoted_service, _, address = target.partition("@")
    if quoted_service == _full_names.get(name, name):
        return ""

    host, _, port_text = unquote(address).rpartition(":")
    try:
        service = validate_service(unquote(quoted_service))
        own_service = validate_service(name)
        port = int(port_text)
    except Invalid, ValueError:  # The header is not one of ours.
        return ""
    if not (target.isascii() and target.isprintable()):
        return ""

    is_misdirected = _is_misdirected(service, host.strip("[]"), port, own_service, local_port)
    return target if is_misdirected else ""


def _is_misdirected(
    service: str, host: str, port: int, own_service: str, local_port: object
) -> bool:
    """Return True if a call's address is that of this server, which does not serve ``service``."""
    hooks = tuple(_hooks)
    own_hooks = _likeliest_hooks(hooks, own_service, port)  # Those that may have got the call.

    # The call names this service, possibly with a namespace.
    if any(hook.has_name(service) for hook in own_hooks):
        return False

    # The call names another port, so its target is not the address of this server.
    is_own_port = str(port) == str(local_port) or any(hook.port == port for hook in own_hooks)
    if not is_own_port:
        return False

    # The first exception: a hook with the name that the call wants may be in the same server.
    other_hooks = [hook for hook in hooks if hook.has_name(service)]
    for hook in own_hooks:
        if any(hook.may_share_server(other, port) for other in other_hooks):
            return False

    # The second exception: this process has registered that name at the port.
    if is_registered_here(service, port):
        return False

    # The port is this server's, so the call is misdirected if the host is too.
    return any(hook.is_at(host, port) for hook in own_hooks)


def _likeliest_hooks(
    hooks: tuple[HookedService, ...], service: str, port: int
) -> list[HookedService]:
    """Return a service's hooks. Prefer those that are running, and then those with the port."""
    candidates = [hook for hook in hooks if hook.service == service]
    running = [hook for hook in candidates if hook.is_running]
    candidates = running or candidates
    with_port = [hook for hook in candidates if hook.port == port]
    return with_port or candidates


def _first_label(host: str) -> str:
    return host.lower().split(".")[0]


def rejection_response(target: str) -> tuple[list[tuple[str, str]], bytes]:
    body = f"{REJECTION}\n".encode()
    headers = [
        (REJECTED_HEADER, target),
        ("cache-control", "no-store"),  # One client's header must not affect other clients.
        ("content-type", "text/plain"),
        ("content-length", str(len(body))),
    ]
    return headers, body
