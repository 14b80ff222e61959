"""Connect the Nacos API to a node."""

from functools import cached_property

from waypost._compat.nacos.app import NacosApi
from waypost._compat.nacos.server import NacosServer
from waypost._server.listeners import ExtensionListener
from waypost._server.pki.server_certificate import ServerCertificate


class NacosListener(ExtensionListener):
    """Serves Nacos over HTTP, and over gRPC on ports that clients derive from the HTTP ports."""

    @cached_property
    def server(self) -> NacosServer:
        return NacosServer(self.context.node, self.context.features, self.config.host)

    def http_api(self) -> NacosApi:
        return NacosApi(self.context.node, self.context.features, self.server.clients.view)

    def reserve(self, http_port: int) -> bool:
        return self.server.reserve(http_port)

    def release(self) -> None:
        self.server.release()

    async def start(self) -> None:
        self.context.node.clients.on_move.append(self.server.clients.move_all)
        if address := await self.server.start(self.context.registry.port_of("http")):
            self.context.publish("nacos", address)

    async def start_tls(self, certificate: ServerCertificate) -> None:
        if https_port := self.context.registry.port_of("https"):
            self.server.start_tls(https_port, certificate, self.context.port.handshakes)

    async def stop(self) -> None:
        await self.server.stop()
