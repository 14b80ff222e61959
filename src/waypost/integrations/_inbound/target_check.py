"""Decides whether a call that has reached this process was meant for another service.

A hook rejects a call if its target (see ``_call_target``) has another service's name and this
server's address. A process can have hooks for several names, on one application or on several
servers, so the other name is accepted if its hook may belong to the same server.
"""

import socket
from math import inf
from time import monotonic
from typing import Final
from urllib.parse import unquote
from weakref import WeakSet

from waypost._client.host_names import is_ip_address
from waypost._client.own_host import may_be_local
from waypost.errors import Invalid
from waypost.integrations._call_target import REJECTED_HEADER
from waypost.model import validate_service

REJECTION: Final = "The call was meant for another service. Send it to another instance."
_FOUND_TOGETHER_S: Final = 1.0
"""The time within which all hooks of one application find their port. They poll every 50 ms."""


class HookedService:
    """The facts about one hook of this process that the check needs.

    Attributes:
        is_started: Whether the hook has begun to register its server.
    """

    def __init__(self, service: str, host: str | None, port: int | None) -> None:
        """Record a hook, with the host and port that the user has set, if any."""
        self.service, self.host, self.port = service, host, port
        self.is_started = False
        self.found_s = inf
        _hooks.add(self)

    def note_port(self, port: int) -> None:
        """Record the port at which the hook has found its server."""
        self.port, self.found_s = self.port or port, monotonic()

    def may_share_server(self, other: "HookedService", port: int) -> bool:
        """Return True if the other hook may serve a call for ``port`` that has reached this one."""
        if self.is_started and not other.is_started:  # The other application was only imported.
            return False
        if other.port is not None:
            return other.port == port
        return monotonic() < self.found_s + _FOUND_TOGETHER_S


_hooks: Final[WeakSet[HookedService]] = WeakSet()


def rejected_target(name: str, targets: str, local_port: object) -> str:
    """Return the target of a call if the hook for ``name`` must reject it, or else "".

    ``targets`` is the value of the header, and ``local_port`` is the port of the call's connection.
    """
    target = targets.rpartition(",")[2].strip()
    quoted, _, address = target.partition("@")
    if quoted == name:
        return ""
    host, _, port_text = unquote(address).rpartition(":")
    try:
        service, own_service = validate_service(unquote(quoted)), validate_service(name)
        port = int(port_text)
    except (Invalid, ValueError):  # The header is not one of ours.
        return ""
    if service == own_service or not (target.isascii() and target.isprintable()):
        return ""
    hooks = tuple(_hooks)
    own = [hook for hook in hooks if hook.service == own_service]
    own = [hook for hook in own if hook.port == port] or own
    others = [hook for hook in hooks if hook.service == service]
    is_own_port = str(port) == str(local_port) or any(hook.port == port for hook in own)
    if not is_own_port or any(hook.may_share_server(o, port) for hook in own for o in others):
        return ""
    host = host.strip("[]")
    return target if any(hook.host == host for hook in own) or _is_this_machine(host) else ""


def _is_this_machine(host: str) -> bool:
    if is_ip_address(host):
        return may_be_local(host)
    # A lookup would block the server, so only recognize the machine's own names.
    return host.lower().split(".")[0] in ("localhost", socket.gethostname().lower().split(".")[0])


def rejection_response(target: str) -> tuple[list[tuple[str, str]], bytes]:
    """Return the headers and the body of the response that rejects a call."""
    body = f"{REJECTION}\n".encode()
    headers = [
        (REJECTED_HEADER, target),
        ("content-type", "text/plain"),
        ("content-length", str(len(body))),
    ]
    return headers, body
