"""Decides to which addresses this node may connect because somebody registered them.

Whoever registers an instance or a check chooses an address that this node connects to, and learns
whether something answers there, or even what (server-side request forgery).  The classic target is
the metadata service of a cloud, which gives credentials to any program on the machine.  So:

- Link-local addresses and those of metadata services are never connected to, in whatever form they
  are written.
- A node that listens on loopback alone connects to all others, or only to those of
  ``--check-allow``.  Its clients are programs on the same machine, and could do so themselves.
- Any other node connects to the address that the registration came from, to those of
  ``--check-allow``, and to what an identity has registered that may operate all services.

This module judges addresses, not names: see ``dialer``.
"""

from collections.abc import Collection
from functools import lru_cache
from ipaddress import (
    IPv4Address,
    IPv4Network,
    IPv6Address,
    IPv6Network,
    ip_network,
)
from typing import Final, Literal

from waypost._protocol.ip import Address, is_loopback, read_address
from waypost.errors import Invalid

Network = IPv4Network | IPv6Network
Verdict = Literal["always", "registrant", "never"]
"""``registrant``: only for a registration that came from this address."""

ANYWHERE: Final = "*"
"""In place of the host that a registration came from, if its identity may name any address."""
_METADATA: Final = frozenset(
    map(
        IPv4Address,
        (
            "169.254.169.254",  # AWS, Azure, GCP, Oracle Cloud and others
            "169.254.170.2",  # credentials of AWS' containers
            "169.254.170.23",
            "100.100.100.200",  # Alibaba Cloud
            "168.63.129.16",  # Azure's platform
            "192.0.0.192",  # Oracle Cloud, formerly
        ),
    )
)
_NEVER: Final[tuple[Network, ...]] = tuple(
    map(
        ip_network,
        (
            *map(str, _METADATA),
            "169.254.0.0/16",  # link-local (RFC 3927)
            "fe80::/10",  # link-local (RFC 4291)
            "fd00:ec2::/32",  # metadata of AWS over IPv6
            "fd20:ce::/32",  # of GCP
            "fd00:42::/32",  # of Scaleway
            "0.0.0.0/8",
            "::/128",
            "224.0.0.0/4",
            "255.255.255.255/32",
            "ff00::/8",
        ),
    )
)
_ENDS_WITH_IPV4: Final = tuple(
    map(
        IPv6Network,
        (
            "::ffff:0:0/96",  # IPv4-mapped (RFC 4291)
            "::ffff:0:0:0/96",  # IPv4-translated (RFC 7915)
            "64:ff9b::/96",  # NAT64 (RFC 6052)
        ),
    )
)


class AllowedAddresses:
    """What a node may connect to."""

    def __init__(self, networks: Collection[str] | None = None, *, own_host: str = "") -> None:
        """``networks`` are those of ``--check-allow``; an empty collection allows nothing at all.

        ``own_host`` is where other machines reach this node; empty if it listens on loopback alone.
        """
        self._networks = None if networks is None else tuple(map(_network, networks))
        self._own_host = own_host
        self.judge = lru_cache(maxsize=65_536)(self._judge)
        """Whether this node may connect to an address; cached, because each probe asks."""

    def registered_from(self, client: str) -> str:
        """What to record of a registration as the host that it came from.

        A program on this machine comes from loopback.  Another node that runs its checks must not
        take that for its own loopback, so the record has the host of this node instead.
        """
        if self._own_host and is_loopback(client):
            return self._own_host
        return client

    def is_own(self, registered_from: str) -> bool:
        """Whether a registration came from this machine."""
        return bool(registered_from) and registered_from == self._own_host

    def _judge(self, address: str) -> Verdict:
        found = read_address(address)
        if found is None or _is_never_allowed(found):
            return "never"
        if self._networks is None:
            return "registrant" if self._own_host else "always"
        if any(found in network for network in self._networks):
            return "always"
        return "registrant" if self._own_host and self._networks else "never"


def network_of(host: str) -> str:
    """What counts as one client where only the address is known.  In IPv6 that is a whole /64."""
    found = read_address(host)
    return str(IPv6Network((found, 64), False) if isinstance(found, IPv6Address) else found or host)


def _is_never_allowed(address: Address) -> bool:
    if any(address in network for network in _NEVER):
        return True
    if isinstance(address, IPv4Address):
        return False
    last = IPv4Address(int(address) & 0xFFFF_FFFF)
    if last in _METADATA:  # as a NAT64 with a prefix of its own writes it
        return True
    inner = last if any(address in network for network in _ENDS_WITH_IPV4) else address.sixtofour
    return inner is not None and _is_never_allowed(inner)


def _network(given: str) -> Network:
    try:
        return ip_network(given, strict=False)
    except ValueError:
        raise Invalid(
            f"check-allow: {given!r} is not a network: give addresses or prefixes such as "
            "10.0.0.0/8,127.0.0.1, or none to allow no connections at all",
            field="check-allow",
        ) from None
