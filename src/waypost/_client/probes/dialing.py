"""What a probe needs to connect, and the addresses to which none may connect.

The classic target of a forged request is a cloud's metadata service, which returns credentials to
any program on the machine. Every dialer refuses it. A node's dialer has further rules.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from ipaddress import IPv4Address, IPv4Network, IPv6Network, ip_network
from typing import Final, Protocol

from waypost._base.net.host_names import HostNames, try_each
from waypost._base.net.ip import Address, is_loopback, read_address
from waypost.errors import Rejected

# How long a lookup is cached. It is short, so that changes of DNS take effect quickly.
_NAME_TTL_S: Final = 5.0

# The most open or recent connections to one address, so that checks cannot be used to flood it.
_CONNECTIONS_MAX: Final = 256

_RECENT_S: Final = 1.0

_METADATA: Final = frozenset(map(IPv4Address, (
    "169.254.169.254",  # AWS, Azure, GCP, Oracle Cloud and others
    "169.254.170.2",  # AWS container credentials
    "169.254.170.23",
    "100.100.100.200",  # Alibaba Cloud
    "168.63.129.16",  # Azure platform services
    "192.0.0.192",  # Oracle Cloud (legacy)
)))  # fmt: skip
_NEVER: Final[tuple[IPv4Network | IPv6Network, ...]] = tuple(map(ip_network, (
    *map(str, _METADATA),
    "169.254.0.0/16",  # link-local (RFC 3927)
    "fe80::/10",  # link-local (RFC 4291)
    "fd00:ec2::/32",  # AWS metadata over IPv6
    "fd20:ce::/32",  # GCP metadata over IPv6
    "fd00:42::/32",  # Scaleway metadata over IPv6
    "0.0.0.0/8",
    "::/128",
    "224.0.0.0/4",
    "255.255.255.255/32",
    "ff00::/8",
)))  # fmt: skip
_ENDS_WITH_IPV4: Final = (
    IPv6Network("::ffff:0:0/96"),  # IPv4-mapped (RFC 4291)
    IPv6Network("::ffff:0:0:0/96"),  # IPv4-translated (RFC 7915)
    IPv6Network("64:ff9b::/96"),  # NAT64 (RFC 6052)
)


class NotDialled(Rejected):
    """Raised when the node declines to connect to an address, so the target's health is unknown."""

    def __init__(self, message: str, *, is_busy: bool = False) -> None:
        super().__init__(message)

        # True if the cause is a limit on connections or lookups, and not a blocked address.
        self.is_busy = is_busy


class ProbeDialer(Protocol):
    """Decides to which IP addresses a probe connects. ``registered_from`` is that of its check."""

    def names_this_machine(self, host: str) -> bool:
        """Return True if a host refers to this machine regardless of any DNS record."""
        ...

    async def load_names(self, host: str, registered_from: str) -> None:
        """Look up the names that ``dial`` needs, before the probe's timeout starts."""
        ...

    async def dial[T](
        self,
        host: str,
        registered_from: str,
        talk: Callable[[str], Awaitable[T]],
        *,
        redirected_by: str = "",
    ) -> T:
        """Call ``talk`` with each allowed IP address of a host until one call succeeds.

        ``redirected_by`` is the IP address of the server that has named ``host`` in a redirect.
        Raise ``NotDialled``, or the ``OSError`` of the lookup or of the last call.
        """
        ...


class PlainDialer:
    """A ``ProbeDialer`` for a process that runs only its own checks, and so ignores the sender."""

    def __init__(self) -> None:
        self._names = HostNames(ttl_s=_NAME_TTL_S, forgets_deleted=True)
        self._connections = Counter[Address | None]()

    def names_this_machine(self, host: str) -> bool:
        return is_loopback(host)

    async def load_names(self, host: str, registered_from: str) -> None:  # noqa: ARG002
        await self._names.load(host)

    async def dial[T](
        self,
        host: str,
        registered_from: str,  # noqa: ARG002
        talk: Callable[[str], Awaitable[T]],
        *,
        redirected_by: str = "",  # noqa: ARG002
    ) -> T:
        addresses = await self._names.resolve(host)
        allowed = [text for text in addresses if _may_be_dialled(text)]
        if not allowed:
            raise NotDialled(
                f"Address blocked: this node may not connect to {', '.join(addresses)}. See the "
                "--check-allow option of 'waypost serve'."
            )
        return await try_each(allowed, lambda address: self._counting(address, talk))

    async def _counting[T](self, address: str, talk: Callable[[str], Awaitable[T]]) -> T:
        if is_loopback(address):
            return await talk(address)

        target = read_address(address)
        if self._connections[target] >= _CONNECTIONS_MAX:
            raise NotDialled(
                f"The limit of {_CONNECTIONS_MAX} connections per second to {address} is reached. "
                "Use longer intervals for the checks on that address.",
                is_busy=True,
            )

        self._connections[target] += 1
        loop = asyncio.get_running_loop()
        until_s = loop.time() + _RECENT_S
        try:
            return await talk(address)
        finally:
            loop.call_at(until_s, self._connections.subtract, [target])


def _may_be_dialled(text: str) -> bool:
    address = read_address(text)
    return address is not None and not is_never_allowed(address)


def is_never_allowed(address: Address) -> bool:
    """Return True for link-local, multicast and metadata service addresses, in any notation."""
    if any(address in network for network in _NEVER):
        return True
    if isinstance(address, IPv4Address):
        return False

    last_32_bits = IPv4Address(int(address) & 0xFFFF_FFFF)
    # Block this address, because it could reach a metadata service through NAT64. A NAT64 gateway
    # with a custom prefix takes the IPv4 destination from the last 32 bits.
    if last_32_bits in _METADATA:
        return True

    ends_with_ipv4 = any(address in network for network in _ENDS_WITH_IPV4)
    inner = last_32_bits if ends_with_ipv4 else address.sixtofour
    return inner is not None and is_never_allowed(inner)
