"""Connect the xDS API to a node."""

import asyncio

from waypost._compat.xds.options import XDS_PORT, XDS_TLS_PORT
from waypost._compat.xds.server import XdsServer
from waypost._server.config import ServerConfig
from waypost._server.features.agents.sessions import ForwardingAgent
from waypost._server.listeners import ExtensionListener
from waypost._server.pki.server_certificate import ServerCertificate


class XdsListener(ExtensionListener):
    """Serves xDS over gRPC. The plaintext port is optional."""

    server: XdsServer

    def __init__(self, config: ServerConfig) -> None:
        super().__init__(config)
        port = config.api_options.get("xds_port")
        tls_port = config.api_options.get("xds_tls_port")
        if port is None and tls_port is None:
            # If the node's own port is chosen by the system (port 0), so is the xDS port.
            port = XDS_PORT if config.native_port else 0
        self.needs_certificate = tls_port is not None
        self.ports = {"--xds-port": port}
        self.tls_ports = {"--xds-tls-port": config.tls_port(tls_port, XDS_TLS_PORT, port)}

    async def start(self) -> None:
        self.server = XdsServer(self.context.node, self.context.features, self.config.host)
        self.context.follow_auth_mode(self.server.set_auth_mode)
        if (port := self.ports["--xds-port"]) is not None:
            self.context.publish("xds", await self.server.start(port))

    async def start_tls(self, certificate: ServerCertificate) -> None:
        if (port := self.tls_ports["--xds-tls-port"]) is not None:
            address = await self.server.start_tls(port, certificate, self.context.port.handshakes)
            self.context.publish("xds_tls", address)

    def accept_tunnel(self, agent: ForwardingAgent, is_tls: bool) -> asyncio.Protocol:  # noqa: ARG002
        return self.server.accept_tunnel(agent)

    async def stop(self) -> None:
        await self.server.stop()
