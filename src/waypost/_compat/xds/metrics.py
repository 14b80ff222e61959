"""The Prometheus metrics of the xDS API."""

from typing import Final

from waypost._server.registry.metrics import Definition

STREAMS: Final = Definition("waypost_xds_streams", "gauge", "Open xDS streams.")
RESPONSES: Final = Definition(
    "waypost_xds_responses_total", "counter", "Responses sent to xDS clients."
)
REFUSED: Final = Definition(
    "waypost_xds_refused_total", "counter", "Responses that an xDS client rejected (NACK)."
)
METRICS: Final = STREAMS, RESPONSES, REFUSED
