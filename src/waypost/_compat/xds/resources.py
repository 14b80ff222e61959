"""Encode the listener, route, cluster and endpoint resources of a service.

A client follows these four resources in order: the listener names the routes, the routes name a
cluster, and the cluster names the endpoints.

The listener depends only on the service name, the routes and clusters also on the call settings,
and the endpoints on the instances and the split. A resource's version is a hash of its content, so
it is the same on every node. ``resource_cache`` caches the results.

Some fields look redundant but are required. For example, gRPC rejects a listener without the router
filter and skips a locality without a weight.

See gRFC A27, A28 and A42, Envoy's v3 API, and "Eventual consistency considerations" in the xDS
protocol specification.
"""

import hashlib
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec
from msgspec.structs import replace

from waypost._base.net.name_caches import name_cache
from waypost._base.protocol.calls.call_settings import NO_CALL_SETTINGS, CallSettings
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._compat.xds import policy
from waypost._compat.xds.endpoints import Locality, XdsEndpoint, localities_of
from waypost._compat.xds.names import GRPC, HTTP1, ROUTE_PREFIX, name_of, variant_of
from waypost._compat.xds.policy import envoy_routes, grpc_hash_policy, grpc_routes
from waypost._compat.xds.schema import ANY, TYPE_PREFIX, Message, class_of, encode, pack
from waypost._server.runtime.chunking import Steps
from waypost.model import Record, ServiceName

Kind = str  # The type URL of a resource type.

LDS: Final[Kind] = TYPE_PREFIX + "envoy.config.listener.v3.Listener"
RDS: Final[Kind] = TYPE_PREFIX + "envoy.config.route.v3.RouteConfiguration"
CDS: Final[Kind] = TYPE_PREFIX + "envoy.config.cluster.v3.Cluster"
EDS: Final[Kind] = TYPE_PREFIX + "envoy.config.endpoint.v3.ClusterLoadAssignment"

# The resource types in the order in which updates are sent. Clusters and endpoints precede the
# listeners and routes that refer to them ("make before break").
IN_ORDER: Final = (CDS, EDS, LDS, RDS)

# The resource types for which a state-of-the-world response must list every resource. Omitting a
# resource from such a response deletes it on the client. Responses for the other types contain only
# the changed resources and cannot delete any.
FULL_STATE_KINDS: Final = frozenset((LDS, CDS))

# The maximum number of encoded endpoints to cache. When one instance changes, the cache avoids
# re-encoding the other instances of the service. The size is sufficient for a large catalog.
_ENDPOINT_CACHE_MAX: Final = 32_768

_MANAGER: Final = (
    "envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager"
)
_ROUTER: Final = "envoy.extensions.filters.http.router.v3.Router"
_LOCALITY: Final = "envoy.config.endpoint.v3.LocalityLbEndpoints"

# Tells the client to request a resource on the same aggregated discovery (ADS) stream.
_BY_ADS: Final[Message] = {"ads": {}, "resource_api_version": "V3"}

# Tells the client to use the xDS server that it is connected to. The field is called "self", which
# the constructors of pure-Python protobuf reject as a keyword.
_SAME_SERVER: Final = class_of("envoy.config.core.v3.ConfigSource")()
_SAME_SERVER.self.SetInParent()

# The size above which a response is split, if the protocol variant allows splitting. The value is
# far below gRPC's default message size limit of 4 MB.
RESPONSE_BYTES_MAX: Final = 65_536


def short(kind: Kind) -> str:
    """Return the short name of a resource type, such as "Cluster"."""
    return kind.rpartition(".")[2]


class Resource(msgspec.Struct, frozen=True, gc=False):
    name: str
    version: str
    body: bytes  # The resource as a serialized `google.protobuf.Any`.


class Assignments(msgspec.Struct, frozen=True):
    """The data from the catalog that a resource depends on."""

    localities: tuple[bytes, ...] = ()
    has_peers: bool = False  # Whether the localities have several endpoints.
    # The localities for gRPC calls, if an instance has another port for them.
    grpc_localities: tuple[bytes, ...] = ()
    # The localities for proxyless gRPC, if it uses ring hash.
    ring_localities: tuple[bytes, ...] = ()
    # The service's call settings. `ResourceCache.find` adds them just before it encodes.
    calls: CallSettings = NO_CALL_SETTINGS


NO_ASSIGNMENTS: Final = Assignments()


def encode_resource(
    kind: Kind, name: str, service: ServiceName, assignments: Assignments = NO_ASSIGNMENTS
) -> Resource:
    """Encode a service's resource of the given type, under the name that the client requested.

    ``service`` is the name by which the resource refers to the service's other resources.
    """
    encoded = encode(kind, _BUILDERS[kind](name, service, assignments))
    body = encode(ANY, {"type_url": kind, "value": encoded})
    version = hashlib.blake2b(body, digest_size=8).hexdigest()
    return Resource(name, version, body)


def _listener(name: str, service: ServiceName, _: Assignments) -> Message:
    manager = {
        "rds": {"route_config_name": name_of(service, GRPC), "config_source": _BY_ADS},
        "http_filters": [{"name": "router", "typed_config": pack(_ROUTER, {})}],
    }
    return {"name": name, "api_listener": {"api_listener": pack(_MANAGER, manager)}}


def _routes(name: str, service: ServiceName, assignments: Assignments) -> Message:
    routes_of = grpc_routes if variant_of(name) == GRPC else envoy_routes
    routes: list[Message] = []
    for path, headers, variant, action in routes_of(assignments.calls):
        cluster = name_of(service, variant)
        match = {**path, "headers": headers}
        route = {"cluster": cluster, **action}
        # If Envoy finds no instance, its access log shows the cluster only in the route's name.
        routes.append({"name": ROUTE_PREFIX + cluster, "match": match, "route": route})

    virtual_host = {"name": name_of(service), "domains": ["*"], "routes": routes}
    return {"name": name, "virtual_hosts": [virtual_host]}


def _cluster(name: str, service: ServiceName, assignments: Assignments) -> Message:
    variant = variant_of(name)
    # Each variant has its own endpoint resource. If two clusters shared one, Envoy would wait for
    # it to be sent again.
    endpoints = name_of(service, variant)
    if variant == GRPC:
        fields: Message = {
            "lrs_server": _SAME_SERVER,  # Makes gRPC send load reports.
            **policy.grpc_cluster_policy(assignments.calls, has_peers=assignments.has_peers),
        }
    else:
        fields = policy.envoy_cluster_policy(assignments.calls, variant, name_of(service))

    return {
        "name": name,
        "type": "EDS",
        "eds_cluster_config": {"eds_config": _BY_ADS, "service_name": endpoints},
        "lb_policy": "ROUND_ROBIN",
        **fields,
    }


def _assignment(name: str, _: ServiceName, assignments: Assignments) -> Message:
    variant = variant_of(name)
    if variant == GRPC and assignments.ring_localities:
        localities = assignments.ring_localities
    elif variant != HTTP1 and assignments.grpc_localities:
        localities = assignments.grpc_localities
    else:
        localities = assignments.localities
    return {"cluster_name": name, "endpoints": localities}


def assignments_of(
    records: Iterable[Record], rule: RoutingRule | None, calls: CallSettings = NO_CALL_SETTINGS
) -> Steps[Assignments]:
    """Encode the localities of a service, yielding wherever the caller may pause.

    ``calls`` only decides whether ring hash needs its own localities. The result does not include
    these settings, because it is cached and would otherwise keep them after they have changed.
    """
    usable = yield from localities_of(records, rule)
    endpoints = [endpoint for locality in usable for endpoint in locality.endpoints]
    has_peers = len(endpoints) > 1

    for_grpc: tuple[bytes, ...] = ()
    if any(endpoint.for_grpc for endpoint in endpoints):
        for_grpc = yield from _localities(usable, is_grpc=True)

    for_ring: tuple[bytes, ...] = ()
    if grpc_hash_policy(calls):
        for_ring = yield from _localities(_ring_localities(usable))
    localities = yield from _localities(usable)
    return Assignments(localities, has_peers, grpc_localities=for_grpc, ring_localities=for_ring)


def _ring_localities(localities: list[Locality]) -> Iterator[Locality]:
    """Move each endpoint's weight to a locality of its own.

    For ring hash, grpcio and grpc-js multiply the weights of an endpoint and its locality, which
    squares the shares and can overflow. Go and Java normalize them first. All agree on this form.
    """
    for locality in localities:
        for endpoint in locality.endpoints:
            yield replace(
                locality,
                sub_zone=f"{locality.sub_zone}@{endpoint.host}:{endpoint.port}",
                weight=endpoint.weight,
                endpoints=(replace(endpoint.for_grpc or endpoint, weight=1),),
            )


def _localities(
    localities: Iterable[Locality], *, is_grpc: bool = False
) -> Steps[tuple[bytes, ...]]:
    """Encode the entries of a ``ClusterLoadAssignment``'s ``endpoints`` field.

    With ``is_grpc``, an instance that has another port for gRPC is listed with that port.
    """
    encoded: list[bytes] = []
    for locality in localities:
        place = {"region": locality.site, "zone": locality.zone, "sub_zone": locality.sub_zone}
        header = {"locality": place, "load_balancing_weight": {"value": locality.weight}}

        # Concatenating encoded messages merges their fields.
        parts = [encode(_LOCALITY, header)]
        for endpoint in locality.endpoints:
            listed = endpoint.for_grpc if is_grpc and endpoint.for_grpc else endpoint
            parts.append(_endpoint(listed))
            yield
        encoded.append(b"".join(parts))
    return tuple(encoded)


@name_cache(_ENDPOINT_CACHE_MAX)
def _endpoint(endpoint: XdsEndpoint) -> bytes:
    """Encode a locality that has only this endpoint."""
    address = {"address": endpoint.host, "port_value": endpoint.port}
    entry: dict[str, object] = {
        "endpoint": {"address": {"socket_address": address}},
        "health_status": "HEALTHY",
        "load_balancing_weight": {"value": endpoint.weight},
    }
    if endpoint.uses_tls:
        entry["metadata"] = policy.TLS_METADATA
    return encode(_LOCALITY, {"lb_endpoints": [entry]})


_BUILDERS: Final = {LDS: _listener, RDS: _routes, CDS: _cluster, EDS: _assignment}


class Response(msgspec.Struct, frozen=True, gc=False):
    kind: Kind
    nonce: str  # The id of the response, which the client repeats in its ACK or NACK.
    resources: list[Resource]
    removed: list[str] = []


class Nack(msgspec.Struct, frozen=True, gc=False):
    """A client's rejection of a response. The client keeps its previous resources."""

    kind: Kind
    # The names of all resources in the rejected response, some of which may be valid.
    names: list[str]
    why: str
