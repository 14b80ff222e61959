"""Limits how long a lookup waits for the registry if it could use cached instances instead.

A lookup prefers current data. If the registry is unreachable or hangs, however, the cached
instances are more useful than a wait for the full request timeout. The functions here raise an
error early, and their callers then fall back on the cache.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final

from waypost._client.link.channel import Channel
from waypost._client.link.connection import NodeConnection
from waypost.errors import TimedOut

# How long the client may be disconnected, or receive no data, before a lookup uses the cache. The
# time allows for a TLS handshake and a login, and still lets the lookup end within a second.
CACHE_AFTER_S: Final = 0.7

# How long a new client's lookup waits for the first node before the client tries the next. If one
# of three nodes drops all packets, a third of all new clients try that node first. Without this
# limit, they would spend `CACHE_AFTER_S` on it, and then use an outdated cache.
SKIP_AFTER_S: Final = 0.3


async def connect_promptly(channel: Channel) -> NodeConnection:
    """Wait briefly for the channel's connection, and return it.

    Raises:
        Unavailable: The channel is closed, all addresses have failed, or the channel has been
            disconnected for ``CACHE_AFTER_S``.
    """
    if channel.has_choice and not channel.has_connected:
        if connection := await _connect_within(channel, SKIP_AFTER_S):
            return connection
        channel.skip_first_node()

    if connection := await _connect_within(channel, CACHE_AFTER_S):
        return connection
    raise channel.unavailable()


async def _connect_within(channel: Channel, outage_s: float) -> NodeConnection | None:
    """Wait for a connection, or return None once the outage has lasted for ``outage_s``."""
    with suppress(TimeoutError):
        async with asyncio.timeout_at(channel.disconnected_at + outage_s):
            return await channel.connected(give_up="always")
    return None


@asynccontextmanager
async def unless_silent(channel: Channel, is_cached: Callable[[], bool]) -> AsyncGenerator[None]:
    """Interrupt a lookup once the node has sent no data for ``CACHE_AFTER_S``.

    If ``is_cached`` returns False at that moment, there is nothing to fall back on. The lookup then
    continues, and only its own timeout applies.

    Raises:
        TimedOut: The lookup was interrupted.
    """
    loop = asyncio.get_running_loop()
    timeout = asyncio.timeout(None)
    timer: asyncio.TimerHandle

    def check_silence(since: float) -> None:
        nonlocal timer
        connection = channel.connection
        if connection is not None and connection.last_contact_at > since:
            # Data has arrived in the meantime, so measure the silence from that data.
            contact_at = connection.last_contact_at
            timer = loop.call_at(contact_at + CACHE_AFTER_S, check_silence, contact_at)
        elif is_cached():
            timeout.reschedule(0)  # A deadline in the past expires at once.

    timer = loop.call_later(CACHE_AFTER_S, check_silence, loop.time())
    try:
        async with timeout:
            yield
    except TimeoutError:
        raise TimedOut("The registry does not respond. Try again.") from None
    finally:
        timer.cancel()
