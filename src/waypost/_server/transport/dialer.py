"""Connect to registered addresses for health checks, reachability tests and webhooks.

Clients choose these addresses, so the dialer protects against two kinds of abuse:

- Reaching an address that the client could not reach itself. The dialer resolves a host name once,
  checks each IP address against its policy, and connects only to a checked address. A later change
  of the DNS record therefore cannot divert the connection.
- Flooding a target with checks. The number of connections per address is limited, except for
  loopback addresses. Groups of clients share that limit fairly (see ``SharedLimit``).

The parameter ``registered_from`` says who has registered the target. It is the host that sent the
registration, or ``ANYWHERE`` if an admin sent it, or "" if the sender is unknown.
"""

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Final

from waypost._base.net.host_names import HostNames, address_family, try_each
from waypost._base.net.ip import Address, is_loopback, read_address
from waypost._client.probes.dialing import NotDialled
from waypost._server.runtime.scheduler import ACCOUNT
from waypost._server.tenants import SharedLimit
from waypost._server.transport.allowed_addresses import ANYWHERE, AllowedAddresses
from waypost._server.transport.lookup_shares import LookupShares

# The maximum number of concurrent connections to one address. The limit prevents health checks from
# being used to flood a target.
CONNECTIONS_PER_ADDRESS_MAX: Final = 256

# A connection counts toward `CONNECTIONS_PER_ADDRESS_MAX` for at least this long, even if it is
# closed earlier. That limits the connection rate as well.
COUNTED_S: Final = 1.0

# How long a DNS lookup is cached, whether it succeeded or failed. The time is short, so that DNS
# changes take effect quickly.
NAME_TTL_S: Final = 5.0


class Dialer:
    """Opens all of a node's connections to registered addresses."""

    def __init__(
        self, policy: AllowedAddresses | None = None, own_names: Collection[str] = ()
    ) -> None:
        """Create the dialer.

        ``own_names`` are further lowercase names of this machine that do not depend on DNS.
        """
        self._own_names = own_names
        self.policy = policy or AllowedAddresses()
        self._names = HostNames(ttl_s=NAME_TTL_S, forgets_deleted=True, policy=LookupShares())

        # The number of open or recent connections per address. See `COUNTED_S`.
        self._counted: dict[Address | None, SharedLimit] = {}

    async def load_names(self, host: str, registered_from: str) -> None:
        """Look up the names that ``dial`` needs. Call this before starting a timeout for ``dial``.

        A slow name server would otherwise make a healthy target appear to be down.

        Raises:
            NotDialled: The lookups of other names have delayed a lookup beyond its timeout.
        """
        names = (host,) if registered_from in ("", ANYWHERE) else (host, registered_from)
        for name in names:
            if not await self._names.load(name):
                raise NotDialled(
                    f"This node has too many pending lookups to look up {name}. Check the name "
                    "server, or register IP addresses.",
                    is_busy=True,
                )

    async def dial[T](
        self,
        host: str,
        registered_from: str,
        talk: Callable[[str], Awaitable[T]],
        *,
        redirected_by: str = "",
    ) -> T:
        """Call ``talk`` with each allowed address of a host until one call succeeds.

        Args:
            host: The host name or IP address to connect to.
            registered_from: The host that sent the registration, or "" if unknown.
            talk: A function that connects to an IP address and returns the result.
            redirected_by: The IP address of the server that named ``host`` in a redirect. That
                server did not send the registration, so it may name only itself and the addresses
                that are allowed for every client.

        Raises:
            NotDialled: No address is allowed, or the connection limit is reached.
            OSError: The name lookup failed, or ``talk`` failed for every address.
        """
        addresses = await self.allowed_addresses(host, registered_from, redirected_by)
        return await try_each(addresses, lambda address: self._counting(address, talk))

    async def allowed_addresses(
        self, host: str, registered_from: str, redirected_by: str = ""
    ) -> list[str]:
        """Return the addresses that ``dial`` would try, or raise the same errors.

        The policy gives each address a permission: "always" allows it, and "never" blocks it.
        "registrant" blocks it too, unless the sender of the registration is entitled to it.
        """
        addresses = await self._names.resolve(host)
        permissions = {address: self.policy.judge(address) for address in addresses}

        depends_on_sender = "registrant" in permissions.values()
        entitled: set[Address | None] = set()
        if depends_on_sender:
            entitled = await self._entitled(host, addresses, registered_from, redirected_by)

        allowed: list[str] = []
        for address, permission in permissions.items():
            is_entitled = permission == "registrant" and read_address(address) in entitled
            if permission == "always" or is_entitled:
                allowed.append(address)
        if allowed:
            return allowed

        if depends_on_sender:
            raise _not_entitled(host, addresses, registered_from, redirected_by)
        raise NotDialled(f"{_blocked(addresses)}. See the --check-allow option of 'waypost serve'.")

    async def _entitled(
        self, host: str, addresses: Sequence[str], registered_from: str, redirected_by: str
    ) -> set[Address | None]:
        """Return the IP addresses to which the sender of a host name may direct this node."""
        if redirected_by:  # A server may redirect only to itself.
            return {read_address(redirected_by)}
        if registered_from == ANYWHERE:
            return self._entitled_as_admin(host, addresses)

        # Any other client may use the addresses of its own machine.
        entitled = await self._addresses_of(registered_from)
        is_sender_on_this_machine = self.policy.is_own(registered_from)
        if is_sender_on_this_machine:
            local_addresses = filter(_is_on_local_interface, addresses)
            entitled.update(map(read_address, local_addresses))
        return entitled

    def _entitled_as_admin(self, host: str, addresses: Sequence[str]) -> set[Address | None]:
        """Return all addresses of a host, except loopback addresses behind a foreign name.

        For example, an admin may check "localhost". If "shop.example.com" resolves to 127.0.0.1,
        that address is omitted, because the owner of the name has chosen it and not the admin.
        """
        if self.names_this_machine(host):
            return {read_address(address) for address in addresses}
        return {read_address(address) for address in addresses if not is_loopback(address)}

    def names_this_machine(self, host: str) -> bool:
        """Return True if a host refers to this machine regardless of any DNS record."""
        names = "localhost", socket.gethostname().lower(), *self._own_names
        return is_loopback(host) or host.lower() in names or self.policy.is_own(host)

    async def _addresses_of(self, registered_from: str) -> set[Address | None]:
        """Return the IP addresses of a registration's sender, or none if it cannot be resolved."""
        addresses: set[Address | None] = set()
        if registered_from:
            with contextlib.suppress(OSError, UnicodeError):
                addresses.update(map(read_address, await self._names.resolve(registered_from)))
        return addresses

    async def _counting[T](self, address: str, talk: Callable[[str], Awaitable[T]]) -> T:
        """Call ``talk``, and count its connection toward the limit for the address."""
        if is_loopback(address):
            return await talk(address)

        # Normalize the address, so that different notations of it share one connection count.
        target = read_address(address)
        account = ACCOUNT.get()  # The client on whose behalf this node connects
        counted = self._counted.setdefault(target, SharedLimit(CONNECTIONS_PER_ADDRESS_MAX))
        if not counted.has_room(account):
            raise NotDialled(
                f"This node shares {CONNECTIONS_PER_ADDRESS_MAX} connections per second to "
                f"{address} among its tenants, and none is left for this one. Use longer intervals "
                "for the checks on that address.",
                is_busy=True,
            )

        counted.add(account)
        loop = asyncio.get_running_loop()
        until_s = loop.time() + COUNTED_S
        try:
            return await talk(address)
        finally:
            loop.call_at(until_s, self._uncount, target, account)

    def _uncount(self, target: Address | None, account: str) -> None:
        self._counted[target].add(account, -1)
        if not self._counted[target].total:
            del self._counted[target]


def _blocked(addresses: Sequence[str]) -> str:
    return f"Address blocked: this node may not connect to {', '.join(addresses)}"


def _not_entitled(
    host: str, addresses: Sequence[str], registered_from: str, redirected_by: str
) -> NotDialled:
    """Build the error for addresses that only another sender could have used."""
    if {"127.0.0.1", "::1"}.intersection(addresses):
        # Allowing this address would make the node report the health of its own machine.
        return NotDialled(
            f"{_blocked(addresses)}, which is its own loopback interface. Use an address at which "
            "other machines reach the service, or a TTL check."
        )

    if redirected_by:
        cause = f"a redirect from {redirected_by}"
        advice = "Point the check at that address"
    elif registered_from == ANYWHERE:
        cause = f"the name {host}"
        advice = "Point the check at that address"
    else:
        cause = f"a registration from {registered_from or 'an unknown host'}"
        advice = "Register from that address"

    return NotDialled(
        f"{_blocked(addresses)} for {cause}. {advice}, or start the nodes with --check-allow "
        f"{addresses[0]}."
    )


def _is_on_local_interface(address: str) -> bool:
    """Return True if an IP address belongs to one of this machine's network interfaces.

    For a local destination, the kernel uses the destination as the source address. The function
    therefore connects a UDP socket and compares the two addresses.
    """
    family = address_family(address)
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as sock:
        sock.connect((address, 9))  # Connecting a UDP socket sends no packets.
        return read_address(sock.getsockname()[0]) == read_address(address)
    return False
