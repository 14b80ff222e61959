"""Decide where a call or a health check connects, and by which name it addresses the instance.

The port is the one that the caller asks for if the instance has it, and otherwise the main port.
The name in ``Host`` and in TLS is the instance's host if that is a DNS name, and otherwise the
service's name.
"""

import re
from typing import Final, Literal

import msgspec

from waypost._protocol.schemes import SCHEMES, TLS_SCHEMES, declares_tls
from waypost.model import Instance, dotted_name, split_lane

_DNS_NAME: Final = re.compile(r"[a-z0-9_-]{1,63}(?:\.[a-z0-9_-]{1,63})*")
WantedPort = int | Literal["grpc"] | None
"""The port in a URL, "grpc" for the port named ``grpcs`` or ``grpc``, or None for the main port."""


class Destination(msgspec.Struct, frozen=True, gc=False):
    """The way to reach one instance.

    Attributes:
        host: The IP address or DNS name to connect to.
        port: The port to connect to.
        uses_tls: Whether the connection uses TLS.
        name: The name to send in the TLS handshake, and to verify the certificate for.
        authority: The ``Host`` header, or the ``:authority`` of gRPC.
        is_renamed: Whether ``name`` differs from the called name. If not, the ``Host`` that a
            client library has derived from the URL is also correct.
    """

    host: str
    port: int
    uses_tls: bool
    name: str
    authority: str
    is_renamed: bool


def destination_of(
    instance: Instance, called: str, wanted: WantedPort = None, needs_tls: bool = False
) -> Destination:
    """Return the destination of a request whose URL has the host ``called``."""
    is_default = wanted == (443 if needs_tls else 80)  # Some libraries drop this port from a URL.
    port, has_tls = _port_of(instance, None if is_default else wanted)
    host, called = instance.host, called.removesuffix(".")
    name = host.lower().removesuffix(".")
    is_ip_address = ":" in host or host.replace(".", "").isdigit()
    has_tls |= needs_tls
    if is_ip_address or name == called:
        return Destination(host, port, has_tls, called, called, False)
    authority = name if port == (443 if has_tls else 80) else f"{name}:{port}"
    return Destination(host, port, has_tls, name, authority, True)


def _port_of(instance: Instance, wanted: WantedPort) -> tuple[int, bool]:
    """Return a port and whether it declares TLS, by its name or else like the main port."""
    ports = instance.ports
    port = ports.get("grpcs", ports.get("grpc")) if isinstance(wanted, str) else wanted
    if port is None or port == instance.port or port not in ports.values():
        return instance.port, declares_tls(instance)
    for name in ("secure", *SCHEMES):
        if ports.get(name) == port:
            return port, name == "secure" or name in TLS_SCHEMES
    return port, declares_tls(instance)


def host_of(service: str) -> str:
    """Return the host by which consumers call a service, or "" if no URL can have it."""
    host = dotted_name(split_lane(service.lower())[0]).removeprefix("/")
    return host if _DNS_NAME.fullmatch(host) else ""
