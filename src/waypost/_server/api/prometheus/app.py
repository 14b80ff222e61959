"""Serve ``GET /prometheus/sd``, which lists instances in the ``http_sd`` format.

Prometheus polls this endpoint and keeps its previous list if the status is not 200. Errors are
therefore reported as errors, and an empty list always means that nothing matches. Unhealthy
instances are listed by default, because their metrics are needed most. The ``health`` parameter
narrows the list.
"""

from typing import Final

import msgspec

from waypost._protocol.native.wire import Resolve
from waypost._server.api.http_server.app import ChunkedResponse, Handler, HttpApi
from waypost._server.api.http_server.errors import UnknownRoute
from waypost._server.api.http_server.request import Request
from waypost._server.api.http_server.router import Route, Router, with_heads
from waypost._server.api.http_server.validation import Parameters
from waypost._server.api.prometheus.targets import group_of
from waypost._server.catalog.rows import Row, unpack
from waypost._server.registry.namespaces import is_listed, service_in
from waypost._server.registry.reads.encodings import encodings
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import cooperatively, json_array
from waypost.model import HEALTHS, HealthFilter, Query, validate_query

PATH: Final = "/prometheus/sd"
PARAMETERS: Final = ("service", "tag", "zone", "version", "meta.*", "health", "site")
HEALTH_FILTERS: Final[tuple[HealthFilter, ...]] = ("any", "resolvable", *HEALTHS)


def _encode_group(row: Row, namespace: str) -> bytes:
    return msgspec.json.encode(group_of(unpack(row), namespace))


class PrometheusApi(HttpApi[Route[Handler]]):
    """The Prometheus service discovery API, mounted under ``/prometheus``."""

    def __init__(self, reads: ReadView) -> None:
        super().__init__(Router(with_heads([Route("GET", PATH, self._list)])), reads)

    def filtered_for(self, reads: ReadView) -> "PrometheusApi":
        """Return a new API that only exposes the data visible through ``reads``."""
        return PrometheusApi(reads)

    def unknown_route(self, path: str) -> UnknownRoute:
        """Return an error that names the correct path."""
        return UnknownRoute(
            f"The path {path[:200]!r} does not exist. Point Prometheus's http_sd at {PATH}."
        )

    async def _list(self, request: Request) -> ChunkedResponse:
        params = Parameters(request.query_string, PARAMETERS)
        query = Query(
            health=params.choice("health", HEALTH_FILTERS, "any"),
            tags=tuple(params.all("tag")),
            zone=params.one("zone"),
            version=params.one("version"),
            meta=params.pairs("meta."),
        )
        validate_query(query)

        services = (service_in(name, request.namespace) for name in params.all("service"))
        names = list(dict.fromkeys(services))

        # List the instances of only one site, without falling back to other sites. Otherwise, the
        # Prometheus servers of two sites would scrape the same instance.
        reads = self.reads.at_site(params.one("site"))
        await reads.make_fresh(Resolve(""))  # Only its default consistency matters, not the name.
        if not names:
            reads.admit("list")  # An overloaded node refuses to list all services.
            names = [
                name for name in reads.catalog.service_names() if is_listed(name, request.namespace)
            ]

        rows: list[Row] = []
        async for name in cooperatively(names):
            rows += await reads.select_rows(name, query)
        cache = encodings()
        groups = (cache.call(_encode_group, row, request.namespace) for row in rows)
        return ChunkedResponse(await json_array(groups), b"application/json")
