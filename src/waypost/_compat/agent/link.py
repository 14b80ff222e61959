"""Send native requests on a connection of their own, which is open only while it is in use."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from waypost._client.link.connection import NodeConnection
from waypost.errors import Unavailable, WaypostError

IDLE_S: Final = 60.0
"""How long an unused connection stays open. Its pings cost about one handshake in that time."""


class Link:
    """A separate connection for one kind of work, so that this work delays no other kind."""

    def __init__(self, connect: Callable[[], Awaitable[NodeConnection]]) -> None:
        self._connect = connect
        self._opening: asyncio.Task[NodeConnection | WaypostError] | None = None
        self._idle: asyncio.TimerHandle | None = None

    async def request(self, kind: int, body: bytes) -> bytes:
        """Send a request and return the response body, or raise a ``WaypostError``."""
        loop = asyncio.get_running_loop()
        if self._idle is not None:
            self._idle.cancel()
        self._idle = loop.call_later(IDLE_S, self.close)

        opening = self._opening
        if opening is None or (opening.done() and _connection_of(opening) is None):
            opening = self._opening = loop.create_task(self._open())
        if not opening.done():
            await asyncio.wait([opening])

        if (connection := _connection_of(opening)) is not None:
            return await connection.request(kind, body)

        result = None if opening.cancelled() else opening.result()
        why = result.message if isinstance(result, WaypostError) else "the connection was closed"
        raise Unavailable(f"The agent cannot open another connection to the node ({why}).")

    async def _open(self) -> NodeConnection | WaypostError:
        """Connect, and return an error instead of raising it.

        All waiting requests may have been canceled, and asyncio would log an unretrieved error.
        """
        try:
            return await self._connect()
        except WaypostError as error:
            return error

    def close(self) -> None:
        """Fail the requests in progress. The next request opens a new connection."""
        opening = self._opening
        self._opening = None
        if self._idle is not None:
            self._idle.cancel()

        if opening is None:
            return
        was_still_opening = opening.cancel()
        if not was_still_opening and (connection := _connection_of(opening)):
            connection.abort("closed by the agent")


def _connection_of(opening: "asyncio.Task[NodeConnection | WaypostError]") -> NodeConnection | None:
    """Return a finished task's connection, or None if it was canceled, failed or has closed."""
    result = None if opening.cancelled() else opening.result()
    return result if isinstance(result, NodeConnection) and result.is_open else None
