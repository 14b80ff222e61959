"""Serve ``GET /prometheus/sd``, which lists instances in the ``http_sd`` format.

Prometheus polls this endpoint and keeps its previous list if the status is not 200. Errors are
therefore reported as errors, and an empty list always means that nothing matches. Unhealthy
instances are listed by default, because their metrics are needed most. The ``health`` parameter
narrows the list.

Each instance gets its own target group, because labels apply to a whole group. Every label starts
with ``__meta_``. Prometheus makes such labels available for relabeling and then drops them, so they
only reach a time series if the user wants them to. All values must be strings.

No library is used, because the format is plain JSON and ``prometheus_client`` does not support it.
Source: prometheus.io/docs/prometheus/latest/http_sd.
"""

import re
from typing import Final

import msgspec

from waypost._base.net.host_port import join_host_port
from waypost._base.protocol.calls.destinations import destination_of
from waypost._base.protocol.native.wire import Resolve
from waypost._base.protocol.schemes import scheme_of
from waypost._server.api.http_server.app import ChunkedResponse, Handler, HttpApi
from waypost._server.api.http_server.errors import UnknownRoute
from waypost._server.api.http_server.request import Request
from waypost._server.api.http_server.router import Route, Router, with_heads
from waypost._server.api.http_server.validation import Parameters
from waypost._server.catalog.rows import Row, unpack
from waypost._server.registry.namespaces import is_listed, service_in, short_name
from waypost._server.registry.reads.encodings import encodings
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import cooperatively, json_array
from waypost.model import HEALTHS, HealthFilter, Instance, Query, Record, validate_query

# The name of the port that Prometheus should scrape. If an instance has no port with this name, the
# port for HTTP calls is used.
METRICS_PORT: Final = "metrics"

_NOT_IN_LABELS = re.compile(r"[^a-zA-Z0-9_]")

PATH: Final = "/prometheus/sd"
PARAMETERS: Final = ("service", "tag", "zone", "version", "meta.*", "health", "site")
HEALTH_FILTERS: Final[tuple[HealthFilter, ...]] = ("any", "resolvable", *HEALTHS)


class Group(msgspec.Struct, frozen=True, gc=False):
    """One target group in an ``http_sd`` response."""

    targets: list[str]
    labels: dict[str, str]


def group_of(record: Record, namespace: str = "") -> Group:
    instance = record.instance
    labels = {
        "__meta_waypost_service": short_name(instance.shown_service, namespace),
        "__meta_waypost_id": instance.id,
        "__meta_waypost_host": instance.host,
        "__meta_waypost_port": str(instance.port),
        "__meta_waypost_node": instance.node or instance.host,
        "__meta_waypost_zone": instance.zone,
        "__meta_waypost_version": instance.version,
        "__meta_waypost_health": record.health,
        "__meta_waypost_suspect": "true" if record.suspect else "false",
    }

    if scheme := scheme_of(instance):
        labels["__meta_waypost_scheme"] = scheme
    if record.site:
        labels["__meta_waypost_site"] = record.site
    if instance.tags:
        # Add leading and trailing commas, so that a relabeling rule can match any tag with the
        # pattern ",tag,".
        labels["__meta_waypost_tags"] = f",{','.join(instance.tags)},"

    for tag in instance.tags:
        labels.setdefault(f"__meta_waypost_tag_{_in_label(tag)}", "true")
    for name, port in sorted(instance.ports.items()):
        labels.setdefault(f"__meta_waypost_port_{_in_label(name)}", str(port))
    for key, value in sorted(instance.meta.items()):
        labels.setdefault(f"__meta_waypost_meta_{_in_label(key)}", value)

    return Group([address_of(instance)], labels)


def address_of(instance: Instance) -> str:
    """Return the host and port that Prometheus should scrape."""
    port = instance.ports.get(METRICS_PORT) or destination_of(instance, "").port
    return join_host_port(instance.host, port)


def _in_label(name: str) -> str:
    return _NOT_IN_LABELS.sub("_", name)


def _encode_group(row: Row, namespace: str) -> bytes:
    return msgspec.json.encode(group_of(unpack(row), namespace))


class PrometheusApi(HttpApi[Route[Handler]]):
    def __init__(self, reads: ReadView) -> None:
        super().__init__(Router(with_heads([Route("GET", PATH, self._list)])), reads)

    def filtered_for(self, reads: ReadView) -> PrometheusApi:
        return PrometheusApi(reads)

    def unknown_route(self, path: str) -> UnknownRoute:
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
