"""Decide which registered addresses this node may connect to.

A client that registers an instance or a check chooses an address that this node connects to, and
can see whether and how that address responds. This enables server-side request forgery. The classic
target is a cloud metadata service, which returns credentials to any program on the machine. The
rules are:

- Link-local and metadata service addresses are always blocked, in any notation.
- A node that listens only on loopback may connect to any other address, unless ``--check-allow``
  restricts it. Its clients run on the same machine and could connect there themselves.
- Any other node may connect to the address that the registration came from, to the networks in
  ``--check-allow``, and to any address registered by an identity with ``--operate '*'``.

This module checks only IP addresses. ``dialer`` resolves host names.
"""

from collections.abc import Collection
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Address, IPv6Network, ip_network
from typing import Final, Literal

from waypost._base.net.ip import is_loopback, read_address
from waypost._base.net.name_caches import name_cache
from waypost._client.probes.dialing import is_never_allowed
from waypost.errors import Invalid

Network = IPv4Network | IPv6Network

# Whether the node may connect to an address. "registrant" allows it only if the registration
# request came from that same address.
Permission = Literal["always", "registrant", "never"]

# A `registered_from` value that allows health checks to target any address. It is used for
# registrations by identities that may operate all services without a namespace.
ANYWHERE: Final = "*"


class AllowedAddresses:
    """The policy that determines which addresses a node may connect to."""

    def __init__(self, networks: Collection[str] | None = None, *, own_host: str = "") -> None:
        """Create the policy.

        Args:
            networks: The networks from ``--check-allow``. An empty collection blocks all addresses.
            own_host: The host at which other machines reach this node, or "" if the node listens
                only on loopback.
        """

        # The networks from `--check-allow`, or None if the option was not given.
        self._networks = None if networks is None else tuple(map(_network, networks))

        self._own_host = own_host

        # Returns the `Permission` for an address. It is cached, because every health probe calls
        # it.
        self.judge = lru_cache(maxsize=65_536)(self._judge)

    def registered_from(self, client: str) -> str:
        """Return the host to record as the origin of a registration sent by ``client``.

        A loopback address is replaced with this node's host. The health checks may run on another
        node, where the loopback address would refer to the wrong machine.
        """
        if self._own_host and is_loopback(client):
            return self._own_host
        return client

    def is_own(self, registered_from: str) -> bool:
        """Return True if a registration came from this machine."""
        return bool(registered_from) and registered_from == self._own_host

    def _judge(self, address: str) -> Permission:
        parsed = read_address(address)
        if parsed is None or is_never_allowed(parsed):
            return "never"

        listens_only_on_loopback = not self._own_host
        if self._networks is None:
            return "always" if listens_only_on_loopback else "registrant"
        if not self._networks:  # --check-allow none
            return "never"

        if any(parsed in network for network in self._networks):
            return "always"
        return "never" if listens_only_on_loopback else "registrant"


@name_cache(65_536)
def network_of(host: str) -> str:
    """Return the key used to group a client's connections: its IPv4 address or IPv6 /64 prefix."""
    address = read_address(host)
    if isinstance(address, IPv6Address):
        return str(IPv6Network((address, 64), strict=False))
    return str(address or host)


def _network(given: str) -> Network:
    try:
        return ip_network(given, strict=False)
    except ValueError:
        raise Invalid(
            f"{given!r} is not a valid network for --check-allow. Use addresses or prefixes such "
            "as 10.0.0.0/8,127.0.0.1, or 'none' to block all connections.",
            field="check-allow",
        ) from None
