"""Lists and tests the ports of the program that ``waypost run`` has started."""

import asyncio
import os
from collections.abc import Iterable
from functools import partial
from typing import Final

from waypost._lifecycle.connections import is_closed
from waypost._lifecycle.sockets import (
    Listening,
    count_waiting,
    descendants,
    listeners_of,
    takes_datagrams,
)
from waypost._net.host_names import server_names, try_each

PROBE_S: Final = 0.05
"""How often to test a known port. The instance is registered only after a test has succeeded."""
_CONNECT_S: Final = 0.5
"""The timeout for a connection to the program's port, which is on this machine."""


async def program_addresses() -> set[Listening]:
    """Return the addresses on which the descendants of this process listen."""
    # The scan is slow on a machine with many sockets, and must not delay a hook or a signal.
    return await asyncio.to_thread(lambda: listeners_of(descendants()))


async def accepts(address: Listening) -> bool:
    """Return True if a program accepts connections at an address, or takes datagrams there.

    A completed TCP handshake is no proof, because many servers listen before they have loaded the
    application. This function therefore also waits until the program has accepted the connection.
    """
    try:
        reader, writer = await connect(address)
    except OSError:
        return takes_datagrams(address.port)

    try:
        # A server that handles one connection at a time would wait for a request on this one.
        writer.write_eof()

        # The connection has been accepted once the port's accept queue is empty. A busy server's
        # queue may never be empty, so a reaction to the end of input also counts.
        while count_waiting(address.port):
            if await _has_reacted(reader):
                break
    except OSError:  # Some servers reset the connection, but so does the close of a listener.
        return not is_closed(address)
    finally:
        writer.close()
    return True


async def _has_reacted(reader: asyncio.StreamReader) -> bool:
    """Return True if the server sends data or closes the connection within a short time."""
    try:
        async with asyncio.timeout(PROBE_S):
            await reader.read(1)
    except TimeoutError:
        return False
    return True


async def connect(address: Listening) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to an address on which the program listens, or raise ``OSError``."""
    hosts = await server_names().resolve(address.host or "localhost")
    return await try_each(hosts, partial(_connect, address.port))


async def _connect(port: int, host: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    # Each address needs its own timeout, because Windows takes up to 2 s to report a refusal.
    async with asyncio.timeout(_CONNECT_S):
        return await asyncio.open_connection(host, port)


def port_variable() -> int | None:
    """Return the port in ``$PORT``, if the variable has one."""
    text = os.environ.get("PORT", "")
    is_port = text.isdecimal() and 0 < int(text) < 65536
    return int(text) if is_port else None


def ports_text(ports: Iterable[int]) -> str:
    """Format ports as a list for a message."""
    return ", ".join(str(port) for port in ports)
