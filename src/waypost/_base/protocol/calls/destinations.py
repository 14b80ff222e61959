"""Decide where a call or a health check connects, and by which name it addresses the instance.

The port is the one that the caller asks for if the instance has it. Otherwise, it is the port
that is named after the call's protocol, or else the main port.

The name goes into the ``Host`` header, and TLS verifies the certificate for it. The first of these
rules that applies decides:

1. If the call setting ``server_name`` is set, that is the name. Only an operator or the caller can
   choose it.
2. With TLS, it is the name that the caller used, because a server must not choose the name that
   proves its identity (RFC 9525, section 6.1.1).
3. If the instance's host is a DNS name, it is that name, by which an ingress may route the request.
4. Otherwise, it is the name that the caller used.
"""

import re
from typing import Any, Final, NamedTuple

import msgspec

from waypost._base.protocol.schemes import SCHEMES, TLS_SCHEMES, declares_tls, scheme_of
from waypost.model import Instance, dotted_name

_DNS_NAME: Final = re.compile(r"[a-z0-9_-]{1,63}(?:\.[a-z0-9_-]{1,63})*")


class GrpcPort(NamedTuple):
    """The port of a gRPC call, which by default is the one named ``grpcs`` or ``grpc``."""

    number: int | None = None  # The port in the caller's address.


# The port that a caller asks for. An `int` is the port in an HTTP URL, and None means that the URL
# has none. A gRPC call always passes a `GrpcPort`, with or without a number.
WantedPort = int | GrpcPort | None


class Destination(msgspec.Struct, frozen=True, gc=False):
    """The way to reach one instance.

    Attributes:
        host: The IP address or DNS name to connect to.
        port: The port to connect to.
        uses_tls: Whether the connection uses TLS.
        name: ``authority`` without its port. TLS verifies the certificate for this name.
        authority: The ``Host`` header, or the ``:authority`` of gRPC.
        is_renamed: Whether ``name`` differs from the called name. If not, the ``Host`` that a
            client library has derived from the URL is also correct.
        mutual_tls: The ``MutualTls`` context that replaces the caller's TLS settings, or None.
    """

    host: str
    port: int
    uses_tls: bool
    name: str
    authority: str
    is_renamed: bool
    mutual_tls: Any = None

    @property
    def has_own_tls(self) -> bool:
        """Whether the program itself serves TLS, instead of an inbound proxy."""
        return self.uses_tls and self.mutual_tls is None


def destination_of(
    instance: Instance,
    called: str,
    wanted: WantedPort = None,
    needs_tls: bool = False,
    server_name: str = "",
) -> Destination:
    """Return the destination of a request whose URL has the host ``called``.

    ``needs_tls`` is True if the caller requires TLS, whatever the instance declares.
    ``server_name`` is the call setting of that name, or "" if it is not set.
    """
    default_port = 443 if needs_tls else 80
    if wanted == default_port:  # Treat it as absent, because some libraries drop it from a URL.
        wanted = None
    port, port_has_tls = _port_of(instance, wanted, needs_tls)
    has_tls = port_has_tls or needs_tls

    host = instance.host
    called = called.removesuffix(".")
    name = host.lower().removesuffix(".")
    is_ip_address = ":" in host or host.replace(".", "").isdigit()

    if server_name:
        is_renamed = server_name != called
        return Destination(host, port, has_tls, server_name, server_name, is_renamed)
    if has_tls or is_ip_address or name == called:
        is_renamed = False
        return Destination(host, port, has_tls, called, called, is_renamed)

    # A plaintext request to an instance with another DNS name is addressed to that name.
    authority = name if port == 80 else f"{name}:{port}"
    is_renamed = True
    return Destination(host, port, has_tls, name, authority, is_renamed)


def tcp_destination_of(instance: Instance, wanted: int | None) -> Destination:
    """Return the destination of a raw TCP connection, on which the caller handles any TLS."""
    port = wanted if wanted and wanted in instance.ports.values() else instance.port
    return Destination(instance.host, port, uses_tls=False, name="", authority="", is_renamed=False)


def offers_tls(instance: Instance) -> bool:
    """Return True if the instance declares TLS for its main port, or has a port for HTTPS."""
    _, has_tls = _port_of(instance, None, needs_tls=True)
    return has_tls


def _port_of(instance: Instance, wanted: WantedPort, needs_tls: bool) -> tuple[int, bool]:
    """Choose the port of an instance for a call, and return it with whether it declares TLS.

    A port that is named "secure" or after a scheme declares TLS by that name. Any other port uses
    TLS if the main port does.
    """
    ports = instance.ports
    number = wanted.number if isinstance(wanted, GrpcPort) else wanted
    if number == instance.port or number in ports.values():
        port = number
    elif isinstance(wanted, GrpcPort):
        port = ports.get("grpcs", ports.get("grpc"))
    else:
        port = _http_port_of(instance, needs_tls)

    if port is None or port == instance.port:  # Without a suitable named port, use the main one.
        return instance.port, declares_tls(instance)
    for name in ("secure", *SCHEMES):
        if ports.get(name) == port:
            return port, name == "secure" or name in TLS_SCHEMES
    return port, declares_tls(instance)


def _http_port_of(instance: Instance, needs_tls: bool) -> int | None:
    """Return the named port for an HTTP call, or None if the call should use the main port."""
    main_scheme = scheme_of(instance)
    ports = instance.ports
    if main_scheme in ("https", "wss"):  # The main port serves HTTPS.
        return None

    https_port = ports.get("https", ports.get("secure"))
    if needs_tls or main_scheme in TLS_SCHEMES:
        return https_port  # The port "http" would be a downgrade.
    if main_scheme in ("http", "h2c", "ws"):  # The main port serves plain HTTP.
        return None
    if main_scheme:  # The main port serves another protocol, such as gRPC.
        return ports.get("http", https_port)

    # A main port without a scheme usually serves HTTP. It is preferred to the HTTPS port, whose
    # certificate the caller would have to trust.
    return ports.get("http")


def host_of(service: str) -> str:
    """Return the short host by which consumers call a service, or "" if no URL can have it."""
    host = full_host_of(service).removesuffix(".waypost")
    return host if _DNS_NAME.fullmatch(host) else ""


def full_host_of(service: str) -> str:
    """Return a service's host under ".waypost", which is the name in its certificate."""
    # A leading slash, as in "/orders", only says that the service is in no namespace.
    return dotted_name(service.lower()).removeprefix("/") + ".waypost"
