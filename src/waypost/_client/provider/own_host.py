"""Choose the host and the id of an instance that is registered without them.

``default_host`` chooses the host in three steps:

1. It takes the local address of the connection to the registry, which consumers can normally reach.
2. On a node's own machine, that address is loopback, so it takes the node's public host instead.
3. If the instance's port accepts only IPv6 connections, it looks for an IPv6 address that works.

After a reconnect, ``current_host`` keeps that choice unless the machine has lost the address.
``address_towards`` serves a server that does not listen yet, and needs an IP address to bind to.

Probes that call ``connect`` use ``_socket``, the C module behind ``socket``, which gevent does not
patch. Gevent's sockets would resolve the address on a thread pool, which can crash at exit.
"""

import _socket
import secrets
import socket
from collections.abc import Sequence
from contextlib import closing, suppress
from ipaddress import IPv6Address
from pathlib import Path
from typing import Final

from waypost._base.net.host_names import address_family, is_ip_address, routed_address, server_names
from waypost._base.net.ip import is_loopback
from waypost._base.os.safe_logging import SafeLogger
from waypost._base.protocol.access.addresses import Address
from waypost._base.protocol.generated_ids import generated_id
from waypost._base.protocol.instance_address import PLACEHOLDER_PORT
from waypost._client.link.connection import NodeConnection
from waypost._client.provider.desired_state import HOST_TO_FIND
from waypost.model import Instance

log = SafeLogger("waypost.client")

# A second loopback address, at which a server that is bound to 127.0.0.1 is not reachable.
_OTHER_LOOPBACK: Final = "127.0.0.2"

# The timeout for a connection to this machine, which the kernel accepts or refuses immediately.
_CONNECT_S: Final = 0.1

# Linux lists each address here, followed by its interface, prefix length, scope and flags.
_IPV6_ADDRESSES: Final = Path("/proc/net/if_inet6")
# The flags of a temporary, deprecated or tentative address, from linux/if_addr.h.
_UNSTABLE: Final = 0x61


def default_id(instance: Instance) -> str:
    """Return an id that stays the same for one address on this machine.

    The machine's name distinguishes a new container from the previous user of its address.
    """
    # Instances at one address can differ in their base path, or in their name as a Celery worker.
    name = instance.meta.get("celery") or instance.meta.get("path", "")
    if instance.port == PLACEHOLDER_PORT and not name:
        return random_id(instance)

    seed = "\0".join((socket.gethostname(), instance.host, str(instance.port), name))
    return generated_id(instance.service, instance.port, seed.encode(errors="replace"))


def random_id(instance: Instance) -> str:
    """Return an id for an instance that its address does not identify."""
    return generated_id(instance.service, instance.port, secrets.token_bytes())


def current_host(connection: NodeConnection, instance: Instance) -> str:
    """Return an instance's default host, which is chosen again if the machine has lost it.

    A host that still exists stays, so that a failover to another node does not move the instance.
    """
    if instance.host == HOST_TO_FIND:
        return default_host(connection, instance.port)
    if instance.host == connection.local_host or may_be_local(instance.host):
        return instance.host

    host = default_host(connection, instance.port)
    if is_loopback(host):
        # The machine is offline. A host is only replaced when the machine loses it, which never
        # happens to loopback, so the instance would be stuck there. Keep the old host instead.
        return instance.host

    log.warning(
        "This machine no longer has the address %s. Registering %s at %s instead.",
        instance.host,
        instance.id,
        host,
    )
    return host


def default_host(connection: NodeConnection, port: int) -> str:
    """Return the host at which consumers can reach a port of this machine."""
    host = _local_or_public_host(connection, port)
    # An asyncio server on "::", such as uvicorn, accepts no IPv4 connections.
    needs_ipv6 = is_ip_address(host) and _accepts("::1", port) and not _accepts(host, port)
    return _ipv6_host(port, instead_of=host) if needs_ipv6 else host


def _local_or_public_host(connection: NodeConnection, port: int) -> str:
    """Return the connection's local address, or the node's public host on the node's machine.

    If the port is reachable only at the loopback address, return that address and log a warning.
    """
    local = connection.local_host
    public = connection.welcome.public_host
    is_on_nodes_machine = local in ("127.0.0.1", "::1")
    if not public or not is_on_nodes_machine:
        return local

    if may_be_local(public) and not _listens_only_on_loopback(port, local, public):
        return public
    warn_about_loopback(local, port)
    return local


def _listens_only_on_loopback(port: int, loopback: str, public: str) -> bool:
    """Return True if a port accepts connections at the loopback address, but not at another one."""
    if not _accepts(loopback, port):
        return False  # The server may not have started yet.

    if is_ip_address(public):
        other = public
    elif may_be_local(_OTHER_LOOPBACK):
        other = _OTHER_LOOPBACK  # Resolving the name ``public`` would block the client's loop.
    else:  # macOS has only one loopback address.
        other = routed_address("ipv4")
    return not other or not _accepts(other, port)


def _ipv6_host(port: int, *, instead_of: str) -> str:
    """Return a host for a port that accepts connections at "::1", but not at ``instead_of``.

    The result is the first of these that applies:

    1. A global IPv6 address at which the port accepts connections.
    2. "::1", if ``instead_of`` is the IPv4 loopback address.
    3. ``instead_of``, because there is nothing better.
    """
    for address in _global_ipv6_addresses():
        if _accepts(address, port):
            return address
    if instead_of == "127.0.0.1":
        return "::1"

    is_ipv6_only = not _accepts("127.0.0.1", port)
    if is_ipv6_only:
        log.warning(
            "Port %d accepts only IPv6 connections, and has no IPv6 address that other machines "
            "can reach. Listen on 0.0.0.0, or pass a reachable address as the host.",
            port,
        )
    return instead_of


async def address_towards(connection: NodeConnection | None, nodes: Sequence[Address]) -> str:
    """Return an IP address of this machine that a new server can bind to, and consumers can reach.

    Unlike ``default_host``, this function probes no port and never returns a name. It also works
    without a connection, by looking up the route to one of ``nodes``.
    """
    if connection is None:
        return await _address_on_route_to(nodes)

    local = connection.local_host
    public = connection.welcome.public_host
    is_on_nodes_machine = public and is_loopback(local) and may_be_local(public)
    if not is_on_nodes_machine:
        return local
    if is_ip_address(public):
        return public
    return routed_address("ipv4") or local


async def _address_on_route_to(nodes: Sequence[Address]) -> str:
    """Return the local address for reaching the first routable node, or else a default address."""
    for node in nodes:
        with suppress(OSError):
            host = (await server_names().resolve(node.host))[0]
            with closing(_socket.socket(address_family(host), socket.SOCK_DGRAM)) as probe:
                probe.connect((host, node.port))  # This sends nothing.
                return str(probe.getsockname()[0])
    return routed_address("ipv4") or "127.0.0.1"


def own_addresses() -> list[str]:
    """Return this machine's IPv4 address on the default route, and its global IPv6 addresses."""
    ipv4 = routed_address("ipv4")
    ipv6 = _global_ipv6_addresses()
    return [ipv4, *ipv6] if ipv4 else ipv6


def _global_ipv6_addresses() -> list[str]:
    try:
        lines = _IPV6_ADDRESSES.read_text().splitlines()
    except OSError:  # Only Linux has the file.
        routed = routed_address("ipv6")
        return [routed] if routed else []

    addresses: list[str] = []
    for line in lines:
        hex_address, _, _, scope, flags, _ = line.split()
        is_global = scope == "00"
        is_unstable = int(flags, 16) & _UNSTABLE
        if is_global and not is_unstable:
            addresses.append(str(IPv6Address(int(hex_address, 16))))
    return addresses


def warn_about_loopback(host: str, port: int) -> None:
    """Log that an instance is out of the reach of the other machines that use its registry."""
    log.warning(
        "The instance on port %d has the loopback address %s, so other machines cannot reach it. "
        "Listen on 0.0.0.0, or on an address that they can reach and pass it as the host.",
        port,
        host,
    )


def warn_about_translation(host: str, port: int) -> None:
    """Log that the registry sees this machine at another address than its own."""
    log.warning(
        "Port %d is registered at %s, but the registry sees another address, as it does for a "
        "container behind NAT. If consumers cannot connect, set $WAYPOST_INSTANCE_HOST and --port, "
        "or host= and port=, to the published address.",
        port,
        host,
    )


def _accepts(host: str, port: int) -> bool:
    """Return True if a TCP connection to a port of this machine succeeds."""
    with suppress(OSError), closing(_socket.socket(address_family(host))) as probe:
        probe.settimeout(_CONNECT_S)
        probe.connect((host, port))
        return True
    return False


def may_be_local(host: str) -> bool:
    """Return False for an IP address of another machine, as when the node is behind a tunnel."""
    if not is_ip_address(host):
        return True
    with suppress(OSError), socket.socket(address_family(host), socket.SOCK_DGRAM) as probe:
        probe.bind((host, 0))
        return True
    return False
