"""Listen for Nacos gRPC clients, which connect to their configured HTTP port plus 1000."""

import asyncio
import logging
import socket
from functools import partial
from typing import Final

from waypost._base.protocol.problems import NodeProblem
from waypost._compat.nacos.connected_client import ConnectedClient
from waypost._compat.nacos.connected_clients import NACOS, ConnectedClients
from waypost._server.features.container import Features
from waypost._server.pki.server_certificate import ServerCertificate
from waypost._server.registry.node import Node
from waypost._server.transport.tls_listener import (
    BACKLOG,
    HandshakeQueue,
    TlsListener,
    listen,
    listen_on_loopback,
)

PORT_OFFSET: Final = 1_000

log = logging.getLogger("waypost.api.nacos")


class NacosServer:
    def __init__(self, node: Node, features: Features, host: str) -> None:
        self._node = node
        self.clients = ConnectedClients(node, features)
        self._host = host
        self._listeners: list[asyncio.Server | TlsListener] = []
        self._reserved: dict[int, socket.socket] = {}

    def reserve(self, http_port: int) -> bool:
        """Hold the gRPC port for an HTTP port until it is served. Return False if it is taken."""
        try:
            self._reserved[http_port] = self._listen(http_port)
        except OSError:
            return False
        return True

    def release(self) -> None:
        """Close the reserved ports that an interrupted start has left unused."""
        while self._reserved:
            _, listener = self._reserved.popitem()
            listener.close()

    async def start(self, http_port: int) -> tuple[str, int] | None:
        """Start listening and return the address, or None if the port is unavailable."""
        listener = self._listen_or_warn(http_port)
        if listener is None:
            return None

        address: tuple[str, int] = listener.getsockname()[:2]
        loop = asyncio.get_running_loop()
        make_client = partial(ConnectedClient, self.clients)
        for sock in (listener, *listen_on_loopback(*address)):
            self._listeners.append(
                await loop.create_server(make_client, sock=sock, backlog=BACKLOG)
            )
        return address

    def start_tls(
        self, https_port: int, certificate: ServerCertificate, handshakes: HandshakeQueue
    ) -> None:
        self.clients.registry.connection_tracker.ways_to_tls[NACOS] = (
            f"Enable TLS and use port {https_port}, and configure the client to trust "
            "the certificate printed by 'waypost ca'."
        )

        if listener := self._listen_or_warn(https_port):
            context = partial(certificate.context, "h2")
            make_client = partial(ConnectedClient, self.clients)
            for sock in (listener, *listen_on_loopback(*listener.getsockname()[:2])):
                self._listeners.append(TlsListener(sock, handshakes, context, make_client))

    def _listen(self, http_port: int) -> socket.socket:
        if http_port + PORT_OFFSET > 65_535:
            raise OSError("port numbers end at 65535")
        return listen(self._host, http_port + PORT_OFFSET)

    def _listen_or_warn(self, http_port: int) -> socket.socket | None:
        """Open the gRPC port, or log a warning and return None.

        A failure does not stop the node, which still serves the Nacos clients that use HTTP.
        """
        try:
            return self._reserved.pop(http_port, None) or self._listen(http_port)
        except OSError as error:
            warning = (
                f"Nacos gRPC clients cannot connect, because port {http_port + PORT_OFFSET} is "
                f"not available ({error}). Free that port, use an HTTP port other than "
                f"{http_port}, or remove nacos from --with."
            )
            log.warning("%s", warning)
            self._node.problems.add_permanent(
                NodeProblem("ComponentDown", "warning", warning, "Nacos")
            )
            return None

    async def stop(self) -> None:
        while self._listeners:
            self._listeners.pop().close()
        await self.clients.close()
