"""Connect the Eureka API to a node."""

from waypost._compat.eureka.app import EurekaApi
from waypost._server.listeners import ExtensionListener


class EurekaListener(ExtensionListener):
    """The Eureka API has no port of its own."""

    def http_api(self) -> EurekaApi:
        return EurekaApi(self.context.features, self.context.registry.unfiltered)
