"""The addresses on both sides of the inbound proxy of ``waypost run --mtls``.

    caller ── mutual TLS ──> inbound proxy ── plaintext ──> program

``ProxyPort`` opens the socket to which callers connect. A *route* is the source address and the
destination with which the proxy connects to the program. A *bypass* is a port of the program that
other machines can reach directly, without mutual TLS.
"""

import asyncio
import os
import socket
from typing import Final

from waypost._client.provider.own_host import own_addresses
from waypost._lifecycle.sockets import Listening
from waypost._net.host_names import address_family
from waypost._net.host_port import join_host_port
from waypost._net.ip import is_loopback
from waypost._os.terminal import warn
from waypost._proxy.inbound.program import LocalRoute, find_route
from waypost._proxy.inbound.server import InboundProxy
from waypost._supervisor.program_ports import ports_text, program_addresses
from waypost.errors import Invalid

_ANY_PORT: Final = 0
"""Lets the system choose a free port."""
_ANY_SOURCE: Final = ""
"""Lets the system choose a connection's source, which is loopback for a loopback destination."""
_OPENING_S: Final = 0.5
"""How long to wait for further sockets of a program, which opens them one by one."""
_BYPASSES_MAX: Final = 100
"""The number of ports that are reported, which keeps a report small."""


class ProxyPort:
    """Chooses the port on which the proxy listens."""

    def __init__(self, port: int | None) -> None:
        """Take the value of ``--mtls-port``. None means the same number as the program's port."""
        self._port = port

    def bind(self, host: str, program_port: int) -> socket.socket:
        """Return the proxy's listening socket, or raise ``Invalid`` if that is impossible."""
        if self._port is None and is_loopback(host):
            # The program already uses its port number on loopback, so take any free port.
            self._port = _ANY_PORT
        port = program_port if self._port is None else self._port

        try:
            listener = socket.create_server((host, port), family=address_family(host))
        except OSError as error:
            reason = os.strerror(error.errno or 0).lower()
            raise Invalid(
                f"Cannot listen on {join_host_port(host, port)} for mutual TLS "
                f"({reason}). Choose a free port with --mtls-port."
            ) from None

        if self._port == _ANY_PORT:  # Keep the port that the system chose, for the next time.
            self._port = listener.getsockname()[1]
        return listener


async def route_to(program: Listening, local: str, towards_registry: str) -> LocalRoute | None:
    """Return the route from an inbound proxy at ``local``, or None if the program is unreachable.

    A program may trust connections from loopback. A proxy that remote callers can reach therefore
    connects from ``local``, or else from another address of this machine that is not loopback. The
    first such address to try is ``towards_registry``, from which this machine reaches the registry.

    Raises:
        Invalid: Remote callers could reach the program only from a loopback address.
    """
    port = program.port
    loopback = "::1" if ":" in local else "127.0.0.1"
    other_loopback = "127.0.0.1" if ":" in local else "::1"
    hosts = [program.host] if program.host else [loopback, other_loopback]
    if is_loopback(local):
        return await find_route([_ANY_SOURCE], hosts, port)

    route = await find_route([local], hosts, port)
    if route is not None:
        return route

    # The source and the destination need the same IP version, so try further ones of each. The
    # program may listen on both IPv4 and IPv6, or the machine may have addresses of both.
    await asyncio.sleep(_OPENING_S)
    hosts += await _other_hosts(program, loopback)
    own_hosts = (towards_registry, *own_addresses())
    other_sources = [host for host in own_hosts if not is_loopback(host)]
    return await _route_from_any(local, other_sources, hosts, port, loopback)


async def _route_from_any(
    local: str, other_sources: list[str], hosts: list[str], port: int, loopback: str
) -> LocalRoute | None:
    """Return a route from ``local`` or another source. Raise ``Invalid`` if only loopback works."""
    loopback_route = await find_route([_ANY_SOURCE], hosts, port)
    route = await find_route([local, *other_sources], hosts, port)
    if route is not None:
        if route.source != local:
            warn(
                f"The program does not listen on {loopback}, so it sees callers as {route.source}."
            )
        return route

    # Loopback must work both before and after the failed attempt. Otherwise, that attempt may have
    # failed only because the program was starting or stopping.
    if loopback_route is not None and await find_route([_ANY_SOURCE], hosts, port):
        raise Invalid(
            f"The inbound proxy at {local} can reach the program at "
            f"{join_host_port(loopback_route.host, port)} only from a loopback address, so remote "
            f"callers would look like local ones. Make the program listen on {loopback}."
        )
    return None


async def _other_hosts(program: Listening, loopback: str) -> list[str]:
    """Return the further hosts on the program's port, with ``loopback`` for a wildcard address."""
    others = await program_addresses() - {program}
    on_same_port = [address for address in others if address.port == program.port]
    return sorted(address.host or loopback for address in on_same_port)


async def report_bypasses(
    program: Listening, proxy: InboundProxy, *, may_be_bypassed: bool
) -> None:
    """Warn about new bypasses, and give the list of all to the proxy's authorizer.

    Raise ``Invalid`` if the program's main port is a bypass, unless ``may_be_bypassed`` is True.
    """
    exposed: dict[int, str] = {}  # The host of each bypass, by port
    for address in {program, *await program_addresses()}:
        if not address.is_private:
            exposed[address.port] = address.host or "0.0.0.0"

    if program.port in exposed and not may_be_bypassed:
        raise Invalid(
            f"The program listens on {join_host_port(exposed[program.port], program.port)}, "
            "which bypasses mutual TLS. Make it listen on 127.0.0.1, or set --mtls-port and "
            f"close port {program.port} in your firewall."
        )

    new_ports = sorted(exposed.keys() - proxy.authorizer.bypasses)
    if new_ports:
        warn(
            f"Callers can bypass mutual TLS on the program's port {ports_text(new_ports)}. "
            "Close it in your firewall."
        )
    proxy.authorizer.bypasses = tuple(sorted(exposed)[:_BYPASSES_MAX])
