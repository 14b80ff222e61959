"""Accept native connections, close idle ones, and move clients to other nodes.

On shutdown, the node asks its clients to reconnect elsewhere and waits for them to disconnect. It
notifies a limited number at a time. If thousands of clients reconnected together, they would wait
so long that they would consider the other nodes dead too.

The node pings idle clients. If a client does not respond within ``wire.DEADLINE_MS``, its
connection is treated as half-open and closed. A connection with a session stays open until the
lease expires.
"""

import asyncio
import contextlib
import random
from collections import deque
from typing import Final

from waypost._server.api.native.agent_requests import AgentApis
from waypost._server.api.native.connection import NativeConnection
from waypost._server.features.container import Features
from waypost._server.registry.node import Node, Promptness
from waypost._server.runtime.chunking import pause
from waypost._server.runtime.scheduler import Priority, scheduler
from waypost._server.runtime.wakeups import wakeups
from waypost._server.transport.port import NativePort

# The interval between checks for idle connections. The interval is much shorter than
# `wire.DEADLINE_MS`, so a dead connection is closed soon after its deadline.
_IDLE_CHECK_S: Final = 1.0

# Clients get the list of nodes once it has not changed for this many idle checks. This avoids
# sending a new list to every client when a node only restarts or lags briefly.
STABLE_CHECKS: Final = 10

# How long shutdown waits for clients to finish their requests if no other node is reachable. The
# wait is short, because the clients have no node to move to.
_GOING_S: Final = 0.2

# How long shutdown waits for connections to flush their buffers. The wait is short, so that a
# client that has stopped reading cannot delay the shutdown.
_FLUSHING_S: Final = 0.2

# The maximum number of clients that are asked to move to another node at the same time. The limit
# prevents a flood of reconnections to the other nodes.
LEAVING_MAX: Final = 64

# The maximum time that shutdown waits for clients to move to other nodes. The value is well below
# the default termination grace period in Kubernetes, which is 30 s.
_LEAVING_S_MAX: Final = 10.0

# The number of rebalancing rounds to wait for a client to move to another node. A client that is
# still connected after these rounds has decided to stay, and may be asked again.
_SENT_HISTORY_MAX: Final = 10

# How long shutdown waits for a client to disconnect before it asks more clients to move, so that
# unresponsive clients do not delay the others.
_STEP_S: Final = 0.25

# The number of consecutive `_STEP_S` intervals that shutdown waits without progress. If no client
# disconnects during this time (2 s in total), the remaining clients are unlikely to move to another
# node, so shutdown continues without them.
_IDLE_STEPS_MAX: Final = 8


class NativeServer:
    """The native API server of one node.

    The server asks a client to move to another node by sending it a GOING frame. There are two
    ways to choose the clients:

    - ``move_clients`` and ``stop`` queue all connections in ``_to_notify``, and ask the first
      ``LEAVING_MAX``. Another client is asked whenever a connection closes.
    - ``spread_clients`` asks a few random clients in each round of rebalancing, and remembers them
      in ``_sent``.
    """

    def __init__(
        self, node: Node, features: Features, agent_apis: AgentApis, host: str, port: int
    ) -> None:
        self._node = node
        self._features = features
        self._agent_apis = agent_apis
        self._host = host
        self._port = port

        # The open connections. The dict serves as an ordered set.
        self._connections: dict[NativeConnection, None] = {}

        self._all_left = asyncio.Event()
        # While all clients are being moved, the connections that have yet to be asked.
        self._to_notify: list[NativeConnection] = []
        # The connections that were asked to move in each of the recent rebalancing rounds.
        self._sent: deque[list[NativeConnection]] = deque()
        self._is_stopping = False
        self._has_stopped = False  # True once `stop` no longer waits for any connection.
        self._native_port: NativePort | None = None
        self._idle_checker: asyncio.Task[None] | None = None
        self._promptness = Promptness()
        self._role_report: asyncio.Task[None] | None = None

    @property
    def connections(self) -> list[NativeConnection]:
        return list(self._connections)

    async def start(self, port: NativePort | None = None) -> tuple[str, int]:
        """Start listening and return the bound host and port.

        Pass ``port`` to reuse a native port that is already open.
        """
        loop = asyncio.get_running_loop()
        address = (self._host, self._port)

        if port is None:
            port = NativePort(*address)
            port.set_protocol_factory(self._create_connection)
            address = await port.open()
        else:
            port.set_protocol_factory(self._create_connection)

        self._native_port = port
        self._node.on_new_access.append(self._reconsider_all)
        self._node.observers.on_applied.append(self._notice_demotion)
        self._node.on_tick.append(self._notice_demotion)
        self._idle_checker = loop.create_task(self._check_idle_connections())
        self._node.problems.watch(self._idle_checker, "check for idle connections")
        return address

    def _reconsider_all(self) -> None:
        """Recheck every client's permissions after a change to the access rules."""
        for connection in self.connections:
            connection.handler.reconsider()

    def _notice_demotion(self, *_: object) -> None:
        """Tell the clients at once that this node is no longer prompt, or no longer leads.

        An overloaded node skips its periodic checks, which would report that too. Its clients would
        then take it for a failed node, and all turn to the other nodes.
        """
        before = self._promptness
        now = self._promptness = self._node.promptness
        if (before.is_prompt and not now.is_prompt) or (before.is_leading and not now.is_leading):
            self._role_report = asyncio.create_task(self._report_role())

    async def _report_role(self) -> None:
        has_time = scheduler().has_time
        for connection in self.connections:
            if not has_time():
                await pause(Priority.URGENT)
            if connection in self._connections:
                connection.report_promptness()

    def _create_connection(self) -> NativeConnection:
        return NativeConnection(
            self._node,
            self._features,
            self._agent_apis,
            on_open=self._on_open,
            on_close=self._on_close,
        )

    def move_clients(self) -> None:
        """Ask every client to move to another node, while this node keeps running."""
        self._to_notify = self.connections
        self._send_going(LEAVING_MAX)

    def spread_clients(self, addresses: list[str]) -> None:
        """Rebalance connections by asking one client to move to each of the given addresses.

        A client on a busy machine can take a while to move. To avoid moving too many clients, the
        number of new requests is reduced by the number of clients that were asked recently and are
        still connected.
        """
        if self._is_stopping:
            return

        self._to_notify = []  # The node is ready again, so its remaining clients can stay.
        if len(self._sent) > _SENT_HISTORY_MAX:
            for connection in self._sent.popleft():
                connection.is_going_away = False

        leaving = 0
        for asked in self._sent:
            leaving += len([connection for connection in asked if connection in self._connections])
        wanted = max(0, len(addresses) - leaving)

        # Choose at random. In a fixed order, a few clients that never move would get all requests.
        staying = [connection for connection in self._connections if connection.can_move]
        chosen = random.sample(staying, min(len(staying), wanted))

        for connection, address in zip(chosen, addresses, strict=False):
            connection.ask_to_move(is_stopping=False, to=address)
        self._sent.append(chosen)

    async def stop(self) -> None:
        """Move the clients to other nodes if possible, then close all connections."""
        self._is_stopping = True
        if self._idle_checker is not None:
            self._idle_checker.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._idle_checker

        self.shut()
        peers = self._node.peers
        self._to_notify = self.connections
        if peers.are_reachable:
            await self._move_clients_gradually()
        else:
            self._send_going(len(self._to_notify))
            await self._wait_for_disconnects(_GOING_S)

        for connection in self.connections:
            connection.client_info.is_dropped = True
            connection.close()
        await self._wait_for_disconnects(_FLUSHING_S)

        self._has_stopped = True
        for connection in self.connections:
            # Abort the connection, because the client did not read its remaining data in time.
            connection.abort()

    async def _move_clients_gradually(self) -> None:
        """Ask the clients to move to other nodes, and wait for them to disconnect.

        Stop waiting after a timeout, or if no client has disconnected for a while.
        """
        loop = asyncio.get_running_loop()
        end = loop.time() + _LEAVING_S_MAX
        idle_steps = 0

        self._send_going(LEAVING_MAX)
        while self._connections and idle_steps < _IDLE_STEPS_MAX and loop.time() < end:
            before = len(self._connections)
            await self._wait_for_disconnects(_STEP_S)
            has_stalled = len(self._connections) == before
            if has_stalled and not self._to_notify:
                idle_steps += 1
            else:
                idle_steps = 0
            if has_stalled:
                self._send_going(LEAVING_MAX)

        self._send_going(len(self._to_notify))

    def _send_going(self, count: int) -> None:
        """Send a GOING frame to up to ``count`` more clients, asking them to switch nodes."""
        while count > 0 and self._to_notify:
            connection = self._to_notify.pop()
            if connection in self._connections:
                connection.ask_to_move(is_stopping=self._is_stopping)
                count -= 1

    def shut(self) -> None:
        if self._native_port is not None:
            self._native_port.close()

    def _on_open(self, connection: NativeConnection) -> None:
        self._connections[connection] = None
        self._all_left.clear()
        # This connection was accepted just before the port closed, so shutdown has missed it.
        if self._has_stopped:
            connection.abort()

    def _on_close(self, connection: NativeConnection) -> None:
        self._connections.pop(connection, None)
        self._send_going(1)  # If clients are being moved, the next one can take this one's place.
        if not self._connections:
            self._all_left.set()

    async def _wait_for_disconnects(self, at_most_s: float) -> None:
        """Wait until no connection is left, or until the timeout."""
        if self._connections:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(at_most_s):
                    await self._all_left.wait()

    async def _check_idle_connections(self) -> None:
        """Periodically check all connections, and send clients a changed list of nodes."""
        loop = asyncio.get_running_loop()
        addresses = self._node.client_addresses
        unchanged_checks = 0

        while True:
            due = loop.time() + _IDLE_CHECK_S
            await wakeups().sleep(_IDLE_CHECK_S)

            # If clients are being moved to other nodes, notify the next batch now. Otherwise,
            # clients that fail to move would hold up the rest.
            self._send_going(LEAVING_MAX)

            before = addresses
            addresses = self._node.client_addresses
            if addresses == before and not self._node.is_cut_off:
                unchanged_checks += 1
            else:
                unchanged_checks = 0

            stable_addresses = addresses if unchanged_checks >= STABLE_CHECKS else None
            await self._check_each_connection(stable_addresses, due)

    async def _check_each_connection(
        self, stable_addresses: tuple[str, ...] | None, due: float
    ) -> None:
        """Check every connection once, in short slices that let other work run in between.

        ``stable_addresses`` is the list of nodes for the clients, or None if it has changed
        recently. ``due`` is the loop time at which this check should have started.
        """
        loop = asyncio.get_running_loop()
        has_time = scheduler().has_time

        unchecked = self.connections
        while unchecked:
            await pause(Priority.URGENT)
            now_ns = self._node.clock()
            if loop.time() - due > _IDLE_CHECK_S / 2:
                # The event loop was blocked, so frames from active clients may still be unread.
                # End this check to avoid mistaking those clients for idle ones.
                return

            due = loop.time()  # Measure the delay of the next ``pause`` from here.
            while unchecked and has_time():
                connection = unchecked.pop()
                if connection not in self._connections:
                    continue
                if stable_addresses is not None and connection.addresses != stable_addresses:
                    connection.send_addresses(stable_addresses)
                connection.check_idle(now_ns)
