"""The resources of a service, encoded: listener, routes, cluster and endpoints.

A listener, its routes and its cluster follow from the name alone; only the endpoints follow from
the records.  A resource is encoded once, for all streams, and kept until its service changes; its
version is a digest of its content, the same on every node.

Each is what both gRPC and Envoy take.  What looks superfluous was found necessary: without the
router filter gRPC refuses the listener; without a locality's weight it skips the locality.

Make before break: a cluster and its endpoints are told before the listener and the routes that lead
to it.

Source: gRFC A27, A28 and A42; Envoy's v3 API; xDS protocol, "Eventual consistency considerations".
"""

import hashlib
import logging
from collections.abc import Callable, Collection, Iterable
from functools import lru_cache
from importlib import import_module
from typing import Any, Final

import msgspec

from waypost._server.api.xds.endpoints import Locality, XdsEndpoint, localities_of, numeric
from waypost._server.api.xds.names import name_of, service_of
from waypost._server.interop import protobuf
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost.model import Record, ServiceName

Kind = str
"""The URL of a type."""

_PREFIX: Final = "type.googleapis.com/"
LDS: Final[Kind] = _PREFIX + "envoy.config.listener.v3.Listener"
RDS: Final[Kind] = _PREFIX + "envoy.config.route.v3.RouteConfiguration"
CDS: Final[Kind] = _PREFIX + "envoy.config.cluster.v3.Cluster"
EDS: Final[Kind] = _PREFIX + "envoy.config.endpoint.v3.ClusterLoadAssignment"

IN_ORDER: Final = (CDS, EDS, LDS, RDS)
"""As they are told."""
FULL_STATE_KINDS: Final = frozenset((LDS, CDS))
"""In the state of the world, a resource that a response leaves out is deleted; of the other two
types, a response holds what changed, and nothing can be deleted."""
CONNECT_TIMEOUT_S: Final = 5
_ENDPOINT_CACHE_MAX: Final = 32_768
_HTTP: Final = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions"
_AS_SPOKEN_TO: Final[dict[str, Any]] = {
    "use_downstream_protocol_config": {"http_protocol_options": {}, "http2_protocol_options": {}}
}
_BY_ADS: Final[dict[str, Any]] = {"ads": {}, "resource_api_version": "V3"}
log = logging.getLogger("waypost.api.xds")
_NAMES_PER_SERVICE_MAX: Final = 64
"""A client may add any port to the name of a service; so many of these names are cached."""
_WARNED_MAX: Final = 1_000


def short(kind: Kind) -> str:
    """Name a type as people do."""
    return kind.rpartition(".")[2]


class Resource(msgspec.Struct, frozen=True, gc=False):
    """One resource, as it goes into a response."""

    name: str
    version: str
    body: bytes
    """A ``google.protobuf.Any``."""


def encode_resource(
    kind: Kind, name: str, service: ServiceName, records: Collection[Record]
) -> Resource:
    """Make the resource that a client knows as ``name``."""
    value = _ENCODERS[kind](name, service, records)
    body = protobuf.message(1, kind.encode()) + protobuf.message(2, value)
    version = hashlib.blake2b(body, digest_size=8).hexdigest()
    return Resource(name, version, body)


def _message(module: str, name: str) -> Any:
    """Find a generated class; they have no types that a checker could know."""
    return getattr(import_module(module), name)


_Any = _message("google.protobuf.any_pb2", "Any")
_Listener = _message("envoy.config.listener.v3.listener_pb2", "Listener")
_RouteConfiguration = _message("envoy.config.route.v3.route_pb2", "RouteConfiguration")
_Cluster = _message("envoy.config.cluster.v3.cluster_pb2", "Cluster")
_Assignment = _message("envoy.config.endpoint.v3.endpoint_pb2", "ClusterLoadAssignment")
_Locality = _message("envoy.config.endpoint.v3.endpoint_components_pb2", "LocalityLbEndpoints")
_Endpoint = _message("envoy.config.endpoint.v3.endpoint_components_pb2", "LbEndpoint")
_ConnectionManager = _message(
    "envoy.extensions.filters.network.http_connection_manager.v3.http_connection_manager_pb2",
    "HttpConnectionManager",
)
_Router = _message("envoy.extensions.filters.http.router.v3.router_pb2", "Router")

_HttpOptions = _message(
    "envoy.extensions.upstreams.http.v3.http_protocol_options_pb2", "HttpProtocolOptions"
)


def _encoded(message: Any) -> bytes:
    encoded: bytes = message.SerializeToString(deterministic=True)
    return encoded


def _packed(message: Any) -> Any:
    packed = _Any()
    packed.Pack(message, deterministic=True)
    return packed


def _listener(name: str, service: ServiceName, _: Collection[Record]) -> bytes:
    manager = _ConnectionManager(
        rds={"route_config_name": name_of(service), "config_source": _BY_ADS},
        http_filters=[{"name": "router", "typed_config": _packed(_Router())}],
    )
    return _encoded(_Listener(name=name, api_listener={"api_listener": _packed(manager)}))


def _routes(name: str, service: ServiceName, _: Collection[Record]) -> bytes:
    cluster = name_of(service)
    everything = {
        "name": cluster,
        "domains": ["*"],
        "routes": [{"match": {"prefix": ""}, "route": {"cluster": cluster}}],
    }
    return _encoded(_RouteConfiguration(name=name, virtual_hosts=[everything]))


def _cluster(name: str, service: ServiceName, _: Collection[Record]) -> bytes:
    cluster = _Cluster(
        name=name,
        type="EDS",
        eds_cluster_config={"eds_config": _BY_ADS, "service_name": name_of(service)},
        lb_policy="ROUND_ROBIN",
        connect_timeout={"seconds": CONNECT_TIMEOUT_S},
        # Envoy would send to the unhealthy when few are left; here the registry has decided that
        # already: it holds back mass evictions, and offers a last resort itself.
        common_lb_config={"healthy_panic_threshold": {"value": 0}},
        # To an instance, Envoy speaks what it was spoken to: HTTP/2, so gRPC too, or HTTP/1.
        typed_extension_protocol_options={_HTTP: _packed(_HttpOptions(**_AS_SPOKEN_TO))},
    )
    return _encoded(cluster)


def _assignment(name: str, _: ServiceName, records: Collection[Record]) -> bytes:
    localities = [_locality(locality) for locality in localities_of(records)]
    return _encoded(_Assignment(cluster_name=name)) + b"".join(localities)


def _locality(locality: Locality) -> bytes:
    """One of the ``endpoints`` of an assignment."""
    message = _Locality(
        locality={"region": locality.site, "zone": locality.zone, "sub_zone": locality.sub_zone},
        load_balancing_weight={"value": locality.weight},
    )
    endpoints = b"".join(map(_endpoint, locality.endpoints))
    return protobuf.message(2, _encoded(message) + endpoints)


@lru_cache(_ENDPOINT_CACHE_MAX)
def _endpoint(endpoint: XdsEndpoint) -> bytes:
    """One of the ``lb_endpoints`` of a locality."""
    address = {"address": endpoint.host, "port_value": endpoint.port}
    message = _Endpoint(
        endpoint={"address": {"socket_address": address}},
        health_status=endpoint.health,
        load_balancing_weight={"value": endpoint.weight},
    )
    return protobuf.message(2, _encoded(message))


_ENCODERS: Final = {LDS: _listener, RDS: _routes, CDS: _cluster, EDS: _assignment}


class ResourceCache:
    """The encoded resources of one node."""

    def __init__(self, catalog: Callable[[], CatalogReader]) -> None:
        self._catalog = catalog
        self._cache: dict[ServiceName, dict[tuple[Kind, str], Resource]] = {}
        self._warned: set[ServiceName] = set()

    def find(self, kind: Kind, name: str) -> Resource | None:
        """Find a resource by the name that a client has for it; None if it can be no service.

        A service of which there is no instance is one without endpoints, and its listener, routes
        and cluster are there.  So a call to it fails at once, where gRPC would wait 15 s for a
        listener; and it works once there is an instance, where grpc-js 1.14 would not see a
        listener that comes back as it was.
        """
        service = service_of(name)
        if not service:
            return None
        records = self._catalog().service(service)
        if records is None:  # not cached: there is no limit to unknown names
            return encode_resource(kind, name, service, ())
        cached = self._cache.setdefault(service, {})
        found = cached.get((kind, name))
        if found is None:
            found = encode_resource(kind, name, service, records.values())
            if len(cached) < _NAMES_PER_SERVICE_MAX:
                cached[kind, name] = found
            if kind == EDS:
                self._warn_unreachable(service, [r.instance.host for r in records.values()])
        return found

    def lists(self, name: str) -> bool:
        """Whether a wildcard stands for this one too: it names a service that has an instance."""
        service = service_of(name)
        catalog = self._catalog()
        is_known = name == name_of(service) and catalog.service(service) is not None
        return is_known and service in catalog.granted_as(service)  # and not 'orders.b'

    def names(self) -> list[str]:
        """List the names of all services, as a wildcard asks for them."""
        return [name_of(service) for service in self._catalog().service_names()]

    def forget(self, services: Iterable[ServiceName]) -> None:
        for service in services:
            self._cache.pop(service, None)

    def forget_all(self) -> None:
        """Drop everything: it changed, or there are no more streams."""
        self._cache.clear()

    def filtered_by(self, catalog: Callable[[], CatalogReader]) -> "FilteredResources":
        """The same resources, without the services that a catalog hides."""
        return FilteredResources(self, catalog)

    def _warn_unreachable(self, service: ServiceName, hosts: list[str]) -> None:
        """Say once that xDS leaves out instances, and what to do about it."""
        named = [host for host in hosts if not numeric(host)]
        if named and service not in self._warned and len(self._warned) < _WARNED_MAX:
            self._warned.add(service)
            log.warning(
                "%s: %d of %d instances have a host name, such as %r, and xDS carries only "
                "addresses: they are left out there; register them by IP address",
                service, len(named), len(hosts), named[0],
            )  # fmt: skip


class FilteredResources:
    """The resources that one caller may see.

    A service that is hidden from him is one without endpoints, as if it had no instance: there is
    no way to refuse a single resource, and his other calls go on.
    """

    def __init__(self, whole: ResourceCache, catalog: Callable[[], CatalogReader]) -> None:
        self._whole = whole
        self._catalog = catalog

    def find(self, kind: Kind, name: str) -> Resource | None:
        """Find one by the name that the client has for it."""
        service = service_of(name)
        if service and not self._catalog().shows(service):
            return encode_resource(kind, name, service, ())
        return self._whole.find(kind, name)

    def lists(self, name: str) -> bool:
        """Whether a wildcard stands for this one too."""
        return self._catalog().shows(service_of(name)) and self._whole.lists(name)

    def names(self) -> list[str]:
        """List the names of all services that are shown."""
        return [name_of(service) for service in self._catalog().service_names()]
