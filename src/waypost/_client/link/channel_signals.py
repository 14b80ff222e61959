"""The two ways in which other code interrupts the background task of a ``Channel``."""

import asyncio
from collections.abc import Awaitable
from typing import Any

from waypost._client.link.connection import NodeConnection


class AttemptInterrupter:
    """Lets any task abort the connection attempt that is in progress."""

    def __init__(self) -> None:
        self._timeout: asyncio.Timeout | None = None
        """A timeout without a deadline around the current attempt, or None between attempts."""

    async def run(self, attempt: Awaitable[NodeConnection]) -> NodeConnection:
        """Await an attempt, and raise ``TimeoutError`` if ``interrupt`` is called meanwhile."""
        try:
            async with asyncio.timeout(None) as self._timeout:
                return await attempt
        finally:
            self._timeout = None

    def interrupt(self) -> None:
        """Abort the current attempt, if there is one."""
        if self._timeout is not None and not self._timeout.expired():
            self._timeout.reschedule(0)  # A deadline in the past expires at once.


class LeaveRequest:
    """A flag that asks a connected channel to move to another node."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._future: asyncio.Future[None] = loop.create_future()

    @property
    def is_set(self) -> bool:
        return self._future.done()

    def set(self) -> None:
        if not self._future.done():
            self._future.set_result(None)

    def clear(self) -> None:
        self._future = self._loop.create_future()

    async def wait_unless_closed(self, connection: NodeConnection) -> None:
        """Wait until the flag is set, or until the connection has closed."""
        events: list[asyncio.Future[Any]] = [connection.closed, self._future]
        await asyncio.wait(events, return_when=asyncio.FIRST_COMPLETED)
