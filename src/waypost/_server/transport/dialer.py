"""Connects to addresses that somebody registered: for health checks, and to test an address.

The name is looked up once, the addresses that it has are judged (``allowed_addresses``), and the
connection goes to an address that was judged.  A name that resolves differently the second time
therefore gains nothing.

A node opens a limited number of connections to one address, so that many checks in one place cannot
flood it.  Loopback has no limit: only this machine would be flooded, by its own programs.
"""

import asyncio
import contextlib
import socket
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from waypost._protocol.ip import Address, is_loopback, read_address
from waypost._server.transport.allowed_addresses import ANYWHERE, AllowedAddresses
from waypost._server.transport.host_names import HostNames
from waypost.errors import Rejected

CONNECTIONS_PER_ADDRESS_MAX: Final = 256
COUNTED_S: Final = 1.0
"""How long a connection counts at least, so that short ones are limited, too."""

_T = TypeVar("_T")


class NotDialled(Rejected):
    """No connection was opened, so nothing is known of the target."""

    def __init__(self, message: str, *, is_busy: bool = False) -> None:
        super().__init__(message)
        self.is_busy = is_busy
        """Whether only the number of connections is the reason."""


class Dialer:
    """Opens all connections of a node to addresses that somebody registered."""

    def __init__(self, allowed: AllowedAddresses | None = None) -> None:
        self.allowed = allowed or AllowedAddresses()
        self._names = HostNames()
        self._counted: Counter[Address | None] = Counter()
        """How many connections each address has; see ``COUNTED_S``."""

    async def dial(
        self, host: str, registered_from: str, talk: Callable[[str], Awaitable[_T]]
    ) -> _T:
        """Call ``talk`` with an address of the host to connect to, and with the next if it fails.

        ``registered_from`` is the host that the registration came from; empty if that is not known.
        Raises ``NotDialled`` if this node may connect to none of the addresses, or what ``talk`` or
        the look-up raised.
        """
        addresses = await self._allowed_addresses(host, registered_from)
        for address in addresses:
            try:
                return await self._counting(address, talk)
            except OSError:
                if address == addresses[-1]:
                    raise
        raise AssertionError("the last address has an answer or an error")

    async def _allowed_addresses(self, host: str, registered_from: str) -> list[str]:
        addresses = await self._names.resolve(host)
        verdicts = {address: self.allowed.judge(address) for address in addresses}
        theirs: set[Address | None] = set()
        if registered_from == ANYWHERE:
            theirs = set(map(read_address, addresses))
        elif "registrant" in verdicts.values():
            theirs = await self._addresses_of(registered_from)
            if self.allowed.is_own(registered_from):
                theirs.update(read_address(each) for each in addresses if _is_of_this_machine(each))
        found = [
            address
            for address, verdict in verdicts.items()
            if verdict == "always" or (verdict == "registrant" and read_address(address) in theirs)
        ]
        if found:
            return found
        refused = f"this node may not connect to {', '.join(addresses)}"
        if "registrant" in verdicts.values():
            raise NotDialled(
                f"{refused} for a registration from {registered_from or 'an unknown host'}: "
                f"register it from there, or start the nodes with --check-allow {addresses[0]}"
            )
        raise NotDialled(f"{refused}: see waypost serve --check-allow")

    async def _addresses_of(self, registered_from: str) -> set[Address | None]:
        """The addresses of the host that a registration came from."""
        found: set[Address | None] = set()
        if registered_from:
            with contextlib.suppress(OSError, UnicodeError):
                found.update(map(read_address, await self._names.resolve(registered_from)))
        return found

    async def _counting(self, address: str, talk: Callable[[str], Awaitable[_T]]) -> _T:
        if is_loopback(address):
            return await talk(address)
        target = read_address(address)  # counted once, however it is written
        if self._counted[target] >= CONNECTIONS_PER_ADDRESS_MAX:
            raise NotDialled(
                f"this node has opened {CONNECTIONS_PER_ADDRESS_MAX} connections to {address} "
                "within a second, the most that it may: give the checks there longer intervals",
                is_busy=True,
            )
        self._counted[target] += 1
        loop = asyncio.get_running_loop()
        until_s = loop.time() + COUNTED_S
        try:
            return await talk(address)
        finally:
            loop.call_at(until_s, self._uncount, target)

    def _uncount(self, target: Address | None) -> None:
        self._counted[target] -= 1
        if not self._counted[target]:
            del self._counted[target]


def _is_of_this_machine(address: str) -> bool:
    """Whether this machine has an address: the one from which it would then reach it itself."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as sock:
        sock.connect((address, 9))  # UDP: this sends nothing
        return read_address(sock.getsockname()[0]) == read_address(address)
    return False
