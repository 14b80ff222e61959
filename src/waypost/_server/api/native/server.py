"""The server: listens for native clients, closes silent connections, sends clients to other nodes.

A node that is told to stop tells its clients to go, and closes only when they have gone.  It tells
them some at a time, the next one when one has left: thousands that arrive elsewhere at once would
wait there for so long that they took the other nodes for dead, too.

A client says something at least every ``wire.PING_MS``, or when it is pinged; one that is silent
for ``wire.DEADLINE_MS`` is half-open, unless it holds a session: then its lease decides.
"""

import asyncio
import contextlib
from collections import deque
from typing import Final

from waypost._server.api.native.connection import NativeConnection
from waypost._server.registry.node import Node
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.transport.port import NativePort

_LOOK_S: Final = 1.0
_GOING_S: Final = 0.2
"""For how long a node whose clients can go nowhere else lets them finish what they do."""
_FLUSHING_S: Final = 0.2
LEAVING_MAX: Final = 64
"""So many clients are on their way to other nodes at a time, unless some do not go at all."""
_LEAVING_S_MAX: Final = 10.0
_SENT_HISTORY_MAX: Final = 10
"""Who has not gone after so many times that others were sent does not go at all."""
_STEP_S: Final = 0.25
_STEPS_ALONE_MAX: Final = 8
"""When in so many steps none has left, those that are still here will not go."""


class NativeServer:
    """The native door of one node."""

    def __init__(self, node: Node, registry: NodeRegistry, host: str, port: int) -> None:
        self._node = node
        self._registry = registry
        self._host = host
        self._port = port
        self._connections: set[NativeConnection] = set()
        self._all_left = asyncio.Event()
        self._to_flush: list[NativeConnection] = []
        self._to_notify: list[NativeConnection] = []
        """Those that are to go to other nodes, and do not know it yet."""
        self._sent: deque[list[NativeConnection]] = deque(maxlen=_SENT_HISTORY_MAX)
        """Those that were last told to go where there are fewer clients."""
        self._is_stopping = self._has_stopped = False
        self._native_port: NativePort | None = None
        self._watchman: asyncio.Task[None] | None = None

    @property
    def connections(self) -> list[NativeConnection]:
        return list(self._connections)

    async def start(self, port: NativePort | None = None) -> tuple[str, int]:
        """Listen; returns the host and the port that it got (a port of 0 asks for any).

        ``port`` is the native port, where it is open already.
        """
        loop = asyncio.get_running_loop()
        address = (self._host, self._port)
        if port is None:
            port = NativePort(*address)
            port.enter(self._enter)
            address = await port.open()
        port.enter(self._enter)
        self._native_port = port
        self._node.on_new_access.append(self._reconsider_all)
        self._watchman = loop.create_task(self._watch_the_silent())
        return address

    def _reconsider_all(self) -> None:
        """End the connections whose clients may not go on as they are."""
        for connection in self.connections:
            connection.handler.reconsider()

    def flush_soon(self, connection: NativeConnection) -> None:
        """Let a connection write what it has collected by the end of this turn of the loop."""
        if not self._to_flush:
            asyncio.get_running_loop().call_soon(self._flush_all)
        self._to_flush.append(connection)

    def _flush_all(self) -> None:
        connections, self._to_flush = self._to_flush, []
        for connection in connections:
            connection.flush()

    def _enter(self) -> NativeConnection:
        return NativeConnection(self._node, self._registry, self)

    def move_clients(self) -> None:
        """Tell every client that another node may serve it better; this one goes on."""
        self._to_notify = self.connections
        self._send_going(LEAVING_MAX)

    def spread_clients(self, places: list[str]) -> None:
        """Send some clients to other nodes, one to each of these addresses.

        Whoever was sent before and has not left yet is one of them: on a busy machine that takes a
        while, and too many would go.
        """
        leaving = sum(each in self._connections for sent in self._sent for each in sent)
        staying = [each for each in self._connections if not each.is_going_away]
        sent = staying[: max(0, len(places) - leaving)]
        for connection, place in zip(sent, places, strict=False):
            connection.going(is_stopping=False, to=place)
        self._sent.append(sent)

    async def stop(self) -> None:
        """Let every client move to another node, if there is one, and close."""
        self._is_stopping = True
        if self._watchman is not None:
            self._watchman.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._watchman
        self.shut()
        peers = self._node.peers
        self._to_notify = self.connections
        if peers is not None and peers.are_reachable:
            await self._until_gone()
        else:
            self._send_going(len(self._to_notify))
            await self._until_left(_GOING_S)
        for connection in self.connections:
            connection.close()
        await self._until_left(_FLUSHING_S)
        self._has_stopped = True
        for connection in self.connections:
            connection.abort()  # it does not read what it was told last
        if self._native_port is not None:
            await self._native_port.closed()

    async def _until_gone(self) -> None:
        """Tell the clients to go, and return when they have, or when no more of them go."""
        loop = asyncio.get_running_loop()
        end, alone = loop.time() + _LEAVING_S_MAX, 0
        self._send_going(LEAVING_MAX)
        while self._connections and alone < _STEPS_ALONE_MAX and loop.time() < end:
            before = len(self._connections)
            await self._until_left(_STEP_S)
            alone = alone + 1 if len(self._connections) == before and not self._to_notify else 0
            if len(self._connections) == before:
                self._send_going(LEAVING_MAX)
        self._send_going(len(self._to_notify))

    def _send_going(self, count: int) -> None:
        """Tell so many more of those that are to go."""
        while count > 0 and self._to_notify:
            connection = self._to_notify.pop()
            if connection in self._connections:
                connection.going(is_stopping=self._is_stopping)
                count -= 1

    def shut(self) -> None:
        """Let nobody in any more."""
        if self._native_port is not None:
            self._native_port.close()

    def entered(self, connection: NativeConnection) -> None:
        self._connections.add(connection)
        self._all_left.clear()
        if self._has_stopped:  # asyncio had accepted it just before the port was closed
            connection.abort()

    def left(self, connection: NativeConnection) -> None:
        self._connections.discard(connection)
        self._send_going(1)
        if not self._connections:
            self._all_left.set()

    async def _until_left(self, at_most_s: float) -> None:
        if self._connections:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(at_most_s):
                    await self._all_left.wait()

    async def _watch_the_silent(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            due = loop.time() + _LOOK_S
            await asyncio.sleep(_LOOK_S)
            if loop.time() - due > _LOOK_S / 2:
                continue  # the loop stood still: what they said may wait unread
            self._send_going(LEAVING_MAX)  # whoever was told and cannot go keeps nobody back
            for connection in self.connections:
                connection.look()
