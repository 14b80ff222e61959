"""Test whether this node can connect to the address that a provider advertises.

New deployments often advertise an address that is unreachable from other machines, such as
127.0.1.1 from /etc/hosts or a container's internal address. Each test opens one connection. Only
registered addresses are tested, and the number of concurrent tests is limited.
"""

import asyncio
import contextlib
import os
from typing import Final

from waypost._protocol.host_port import join_host_port
from waypost._protocol.wire import Verified
from waypost._server.transport.dialer import Dialer

DIAL_TIMEOUT_S: Final = 1.0
"""The timeout for a test connection. A reachable host on the same network responds much faster."""
_DIALS_AT_ONCE_MAX: Final = 64
"""The maximum number of concurrent test connections.

The limit prevents the node from running out of file descriptors when many providers restart
together.
"""


class Reachability:
    """Opens test connections to advertised addresses."""

    def __init__(self, dialer: Dialer) -> None:
        self._dialer = dialer
        self._slots = asyncio.Semaphore(_DIALS_AT_ONCE_MAX)

    async def test(self, host: str, port: int, seen_as: str) -> Verified:
        """Try to connect to ``host:port`` on behalf of the client at ``seen_as``.

        Raises:
            NotDialled: This node is too busy, or may not connect to the address for that client.
        """
        hint = (
            f" The provider connects from {seen_as}. Did you mean that address?"
            if seen_as and seen_as != host
            else " Check that the provider is listening and that no firewall blocks the port."
        )
        target = join_host_port(host, port)
        origin = self._dialer.allowed.registered_from(seen_as)
        await self._dialer.load_names(host, origin)
        try:
            async with self._slots, asyncio.timeout(DIAL_TIMEOUT_S):
                await self._dialer.dial(host, origin, lambda address: _connect(address, port))
        except TimeoutError:
            return Verified(False, f"{target} did not respond within 1 s.{hint}", seen_as)
        except OSError as error:
            # Prefer the operating system's message, because the error text differs between event
            # loop implementations.
            number = error.errno or 0
            why = os.strerror(number) if number > 0 else error.strerror or str(error)
            return Verified(False, f"Cannot connect to {target} ({why.lower()}).{hint}", seen_as)
        # UnicodeError means that the host name is not valid in IDNA (RFC 5891, section 4.4).
        except UnicodeError as error:
            return Verified(False, f"{target} is not a valid host name ({error}).{hint}", seen_as)
        return Verified(True, "", seen_as)


async def _connect(address: str, port: int) -> None:
    """Open a TCP connection and close it immediately."""
    _, writer = await asyncio.open_connection(address, port)
    writer.close()
    with contextlib.suppress(OSError):
        await writer.wait_closed()
