"""The Prometheus metrics of the Nacos API."""

from typing import Final

from waypost._server.registry.metrics import Definition

CONNECTIONS: Final = Definition(
    "waypost_nacos_connections", "gauge", "Open Nacos gRPC connections."
)
METRICS: Final = (CONNECTIONS,)
