"""Listen for Nacos gRPC clients, which connect to their configured HTTP port plus 1000."""

import asyncio
import logging
import socket
from collections.abc import Coroutine
from functools import partial
from typing import Final

from waypost._protocol.problems import NodeProblem
from waypost._server.api.nacos.catalog_view import CatalogView
from waypost._server.api.nacos.connected_client import NACOS, ConnectedClient
from waypost._server.api.nacos.grpc_connection import Stages
from waypost._server.api.nacos.registrations import Registrations
from waypost._server.api.nacos.subscriptions import Pusher
from waypost._server.pki.server_certificate import ServerCertificate
from waypost._server.registry.metrics import Metric, metric
from waypost._server.registry.node import Node
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.runtime.chunking import cooperatively
from waypost._server.transport.tls_listener import (
    BACKLOG,
    HandshakeQueue,
    TlsListener,
    listen,
    listen_on_loopback,
)
from waypost.errors import Unavailable

PORT_OFFSET: Final = 1_000
_TICK_S: Final = 1.0
"""The interval between checks for idle connections and unacknowledged pushes.

The timeouts involved are several seconds long, so checking once per second is precise enough.
"""

log = logging.getLogger("waypost.api.nacos")


class NacosServer:
    """The Nacos gRPC listeners of one node, and the state that their connections share."""

    def __init__(self, node: Node, registry: NodeRegistry, host: str) -> None:
        self.node = node
        self.registry = registry
        self.view = CatalogView(registry.unfiltered, node.wall_ms)
        self.registrations = Registrations(node, registry)
        self.stages = Stages()
        self.pusher = Pusher(node.clock)
        self.clients: set[ConnectedClient] = set()
        self._host = host
        self._listeners: list[asyncio.Server | TlsListener] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_ticking = False
        node.on_new_access.append(self._reauthorize)
        node.files.refused[NACOS] = 0
        registry.count_also(self._metrics)

    def suits(self, http_port: int) -> bool:
        """Return True if the gRPC port that corresponds to an HTTP port is available."""
        try:
            self._listen(http_port).close()
        except OSError:
            return False
        return True

    async def start(self, http_port: int) -> tuple[str, int] | None:
        """Start listening and return the address, or None if the port is unavailable."""
        listener = self._listen_or_warn(http_port)
        if listener is None:
            return None
        address: tuple[str, int] = listener.getsockname()[:2]
        loop, make = asyncio.get_running_loop(), partial(ConnectedClient, self)
        for each in (listener, *listen_on_loopback(*address)):
            self._listeners.append(await loop.create_server(make, sock=each, backlog=BACKLOG))
        return address

    def start_tls(
        self, https_port: int, certificate: ServerCertificate, handshakes: HandshakeQueue
    ) -> None:
        self.node.connection_tracker.ways_to_tls[NACOS] = (
            f"Enable TLS and use port {https_port}, and configure the client to trust "
            "the certificate printed by 'waypost ca'."
        )
        if listener := self._listen_or_warn(https_port):
            context, make = partial(certificate.context, "h2"), partial(ConnectedClient, self)
            for each in (listener, *listen_on_loopback(*listener.getsockname()[:2])):
                self._listeners.append(TlsListener(each, handshakes, context, make))

    def _listen(self, http_port: int) -> socket.socket:
        if http_port + PORT_OFFSET > 65_535:
            raise OSError("port numbers end at 65535")
        return listen(self._host, http_port + PORT_OFFSET)

    def _listen_or_warn(self, http_port: int) -> socket.socket | None:
        """Open the gRPC port, or log a warning and return None.

        The user did not request this port explicitly, so a failure must not stop the node.
        """
        try:
            return self._listen(http_port)
        except OSError as error:
            warning = (
                f"Nacos gRPC clients cannot connect, because port {http_port + PORT_OFFSET} is "
                f"not available ({error}). Free that port, use an HTTP port other than "
                f"{http_port}, or add --without nacos."
            )
            log.warning("%s", warning)
            self.node.problems.add_permanent(
                NodeProblem("ComponentDown", "warning", warning, "Nacos")
            )
            return None

    async def stop(self) -> None:
        while self._listeners:
            self._listeners.pop().close()
        self.move_clients()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def move_clients(self) -> None:
        """Close all connections, so that each client fails over to its next node."""
        for client in list(self.clients):
            client.send_away()

    def admit(self, client: ConnectedClient) -> None:
        if not self._listeners or not self.node.files.admit(NACOS):
            raise Unavailable("This node is not accepting new connections.")
        self.clients.add(client)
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
        while self.clients:
            await asyncio.sleep(_TICK_S)
            now_ns = self.node.clock()
            async for client in cooperatively(list(self.clients)):
                client.tick(now_ns)
        self._is_ticking = False

    def _reauthorize(self) -> None:
        for client in list(self.clients):
            client.reauthorize()

    def _metrics(self) -> list[Metric]:
        return [metric("waypost_nacos_connections", len(self.clients))]
