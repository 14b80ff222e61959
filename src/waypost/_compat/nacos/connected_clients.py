"""Track the open Nacos gRPC connections of one node."""

import asyncio
from collections.abc import Coroutine
from typing import Final, Protocol

from waypost._compat.nacos.catalog_view import CatalogView
from waypost._compat.nacos.grpc_connection import Stages
from waypost._compat.nacos.host_finder import HostFinder
from waypost._compat.nacos.metrics import CONNECTIONS
from waypost._compat.nacos.registrations import Registrations
from waypost._compat.nacos.subscriptions import Pusher
from waypost._server.features.container import Features
from waypost._server.registry.auth.connections import ClientInfo
from waypost._server.registry.metrics import Metric
from waypost._server.registry.node import Node
from waypost._server.registry.sessions.leases import SessionConnection
from waypost._server.runtime.chunking import cooperatively
from waypost._server.runtime.tasks import cancel_all
from waypost.errors import Unavailable

NACOS: Final = "nacos"  # The protocol's name in limits, logs and the history.

# How often to look for idle connections and unacknowledged pushes, whose timeouts are several
# seconds long.
_TICK_S: Final = 1.0


class Client(SessionConnection, Protocol):
    """The connection of one client. ``ConnectedClient`` implements this protocol."""

    client_info: ClientInfo
    is_closed: bool

    def send_away(self) -> None:
        """Close the connection to make the client reconnect. Its instances stay registered."""

    def tick(self, now_ns: int) -> None:
        """Check the connection's timeouts."""

    def reauthorize(self) -> None:
        """Disconnect the client if it has lost a permission that it uses."""


class ConnectedClients:
    def __init__(self, node: Node, features: Features) -> None:
        self.node = node
        self.features = features
        registry = features.registry
        self.registry = registry
        self.view = CatalogView(registry.unfiltered, node.wall_ms)
        node.on_tick.append(self.view.sweep)
        self.registrations = Registrations(node, features)
        self.finder = HostFinder(node)

        self.stages = Stages()
        self.pusher = Pusher(node.clock)
        self.open: set[Client] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_ticking = False
        self._is_closed = False

        node.on_new_access.append(self._reauthorize)
        registry.files.refused[NACOS] = 0
        registry.metrics.add(self._metrics)

    async def close(self) -> None:
        """Close all connections, reject new ones, and cancel the background tasks."""
        self._is_closed = True
        self.move_all()
        await cancel_all(self._tasks)

    def move_all(self) -> None:
        """Close all connections, so that each client fails over to its next node."""
        for client in list(self.open):
            client.send_away()

    def admit(self, client: Client) -> None:
        if self._is_closed or not self.registry.files.admit(NACOS):
            raise Unavailable("This node is not accepting new connections.")
        self.open.add(client)
        if not self._is_ticking:
            self._is_ticking = True
            self.run(self._tick())

    def run(self, work: Coroutine[None, None, None]) -> None:
        """Run a coroutine in a background task.

        The task keeps running if the client disconnects, and is canceled when the server stops.
        """
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _tick(self) -> None:
        while self.open:
            await asyncio.sleep(_TICK_S)
            now_ns = self.node.clock()
            async for client in cooperatively(list(self.open)):
                client.tick(now_ns)
        self._is_ticking = False

    def _reauthorize(self) -> None:
        for client in list(self.open):
            client.reauthorize()

    def _metrics(self) -> list[Metric]:
        return [CONNECTIONS.with_samples(len(self.open))]
