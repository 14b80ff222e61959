"""Tests whether this node can reach the address that a provider advertises.

A new deployment often advertises an address that only its own machine can reach, such as 127.0.1.1
from /etc/hosts or the inner address of a container.  The test costs one connection.  Only
registered addresses are tried, and only a few at a time.
"""

import asyncio
import contextlib
import os
from typing import Final

from waypost._protocol.host_port import join_host_port
from waypost._protocol.wire import Verified
from waypost._server.transport.dialer import Dialer

DIAL_TIMEOUT_S: Final = 1.0
_DIALS_AT_ONCE_MAX: Final = 64


class Reachability:
    """Opens test connections."""

    def __init__(self, dialer: Dialer) -> None:
        self._dialer = dialer
        self._slots = asyncio.Semaphore(_DIALS_AT_ONCE_MAX)

    async def test(self, host: str, port: int, seen_as: str) -> Verified:
        """Try to connect to ``host:port``; whoever asks for it calls from ``seen_as``.

        Raises ``NotDialled`` if this node may not connect there on behalf of that caller.
        """
        hint = (
            f"; the provider calls from {seen_as}: did you mean that address?"
            if seen_as and seen_as != host
            else "; is it listening, and does no firewall stand between?"
        )
        target = join_host_port(host, port)
        origin = self._dialer.allowed.registered_from(seen_as)
        try:
            async with self._slots, asyncio.timeout(DIAL_TIMEOUT_S):
                await self._dialer.dial(host, origin, lambda address: _connect(address, port))
        except TimeoutError:
            return Verified(False, f"{target} did not answer within 1 s{hint}", seen_as)
        except OSError as error:
            # Event loops use different messages for the same error number.
            number = error.errno or 0
            why = os.strerror(number) if number > 0 else error.strerror or str(error)
            return Verified(False, f"{target}: {why.lower()}{hint}", seen_as)
        except UnicodeError as error:  # a label that IDNA does not allow (RFC 5891, section 4.4)
            return Verified(False, f"{target} is not a host name: {error}{hint}", seen_as)
        return Verified(True, "", seen_as)


async def _connect(address: str, port: int) -> None:
    """Open a connection, and close it."""
    _, writer = await asyncio.open_connection(address, port)
    writer.close()
    with contextlib.suppress(OSError):
        await writer.wait_closed()
