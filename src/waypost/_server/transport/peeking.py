"""Inspect a newly accepted socket without consuming its data, so that asyncio can take it over."""

import asyncio
import select
import socket
import sys
from typing import Final

_PEEK_EVERY_S: Final = 0.02
"""How often to look for a client's first bytes on Windows, which has no ``SO_RCVLOWAT``.

Before Python 3.13, asyncio does not wait at all for less than one tick of the clock (16 ms) there.
"""


def has_disconnected(client: socket.socket) -> bool:
    """Return True if the client has disconnected.

    A handshake with a disconnected client would waste CPU time and delay the other queued clients,
    which could then time out as well.
    """
    if not hasattr(select, "poll"):  # Windows, and the Python that Apple ships
        return False
    poll = select.poll()
    poll.register(client, getattr(select, "POLLRDHUP", select.POLLHUP))
    return bool(poll.poll(0))


async def peek(client: socket.socket, size: int, until_s: float) -> bytes:
    """Wait for the first ``size`` bytes from a client, and return them without consuming them."""
    data = _peek_now(client, size)
    if data is not None:
        return data
    async with asyncio.timeout_at(until_s):
        return await _peek_later(client, size)


async def _peek_later(client: socket.socket, size: int) -> bytes:
    if sys.platform == "win32":
        while (data := _peek_now(client, size)) is None:  # noqa: ASYNC110
            await asyncio.sleep(_PEEK_EVERY_S)
        return data

    loop = asyncio.get_running_loop()
    is_readable = asyncio.Event()
    # With this option, the socket becomes readable only when it has ``size`` bytes or is closed.
    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, size)
    loop.add_reader(client, is_readable.set)
    try:
        await is_readable.wait()
    finally:
        loop.remove_reader(client)

    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
    data = _peek_now(client, size)
    if data is None:
        raise ConnectionResetError("The client closed the connection.")
    return data


def _peek_now(client: socket.socket, size: int) -> bytes | None:
    """Return the first ``size`` bytes from a client, or None if they have not all arrived."""
    try:
        data = client.recv(size, socket.MSG_PEEK)
    except BlockingIOError:
        return None
    if not data:
        raise ConnectionResetError("The client closed the connection.")
    return data if len(data) == size else None
