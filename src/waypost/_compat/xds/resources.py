"""Encode and cache the listener, route, cluster and endpoint resources of a service.

The listener depends only on the service name, the routes and clusters also on the call settings,
and the endpoints on the instances and the split. Each resource is encoded once for all streams and
cached until its service changes. Its version is a hash of its content, so it is the same on every
node.

A client may have a default namespace, so the code distinguishes these names:

- ``requested`` is the resource name as the client has sent it. The resource is returned under it.
- ``full_name`` is that name with the namespace applied, and ``service`` is the service that it
  refers to in the catalog.
- ``referred_as`` is the name by which the resource refers to the service's other resources.

Some fields look redundant but are required. For example, gRPC rejects a listener without the router
filter and skips a locality without a weight.

Updates follow the "make before break" order, so clusters and endpoints are sent before the
listeners and routes that refer to them.

See gRFC A27, A28 and A42, Envoy's v3 API, and "Eventual consistency considerations" in the xDS
protocol specification.
"""

import asyncio
import hashlib
import logging
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from waypost._compat.xds import policy
from waypost._compat.xds.endpoints import (
    Locality,
    XdsEndpoint,
    localities_of,
    numeric,
)
from waypost._compat.xds.names import (
    GRPC,
    HTTP1,
    HTTP2,
    ROUTE_PREFIX,
    full_resource,
    is_canonical,
    name_of,
    service_of,
    short_resource,
    variant_of,
)
from waypost._compat.xds.route_policy import envoy_routes, grpc_hash_policy, grpc_routes
from waypost._compat.xds.schema import ANY, TYPE_PREFIX, Message, class_of, encode, pack
from waypost._net.name_caches import name_cache
from waypost._protocol.calls.call_settings import NO_CALL_SETTINGS, CallSettings
from waypost._protocol.routing.rules import RoutingRule
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost._server.runtime.chunking import Steps, at_once, in_slices, is_large
from waypost.model import Record, Revision, ServiceName
from waypost.model._limits import STRING_CHARS_MAX

Kind = str
"""The type URL of a resource type."""

LDS: Final[Kind] = TYPE_PREFIX + "envoy.config.listener.v3.Listener"
RDS: Final[Kind] = TYPE_PREFIX + "envoy.config.route.v3.RouteConfiguration"
CDS: Final[Kind] = TYPE_PREFIX + "envoy.config.cluster.v3.Cluster"
EDS: Final[Kind] = TYPE_PREFIX + "envoy.config.endpoint.v3.ClusterLoadAssignment"

IN_ORDER: Final = (CDS, EDS, LDS, RDS)
"""The resource types in the order in which updates are sent."""
FULL_STATE_KINDS: Final = frozenset((LDS, CDS))
"""The resource types for which a state-of-the-world response must list every resource.

Omitting a resource from such a response deletes it on the client. Responses for the other types
contain only the changed resources and cannot delete any.
"""
_ENDPOINT_CACHE_MAX: Final = 32_768
"""The maximum number of encoded endpoints to cache.

When one instance changes, the cache avoids re-encoding the other instances of the service. The size
is sufficient for a large catalog.
"""
_MANAGER: Final = (
    "envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager"
)
_ROUTER: Final = "envoy.extensions.filters.http.router.v3.Router"
_LOCALITY: Final = "envoy.config.endpoint.v3.LocalityLbEndpoints"
_BY_ADS: Final[Message] = {"ads": {}, "resource_api_version": "V3"}
_SAME_SERVER: Final = class_of("envoy.config.core.v3.ConfigSource")()
_SAME_SERVER.self.SetInParent()  # The constructors of pure-Python protobuf reject this name.
log = logging.getLogger("waypost.api.xds")
_NAMES_PER_SERVICE_MAX: Final = 48
"""The maximum number of cached resources per service.

A client can append any port to a service name, so one service can have a very large number of
resource names.
"""
_WARNED_MAX: Final = 1_000
"""The maximum number of services for which ``_warn_unreachable`` logs a warning.

The limit bounds both the log output and the memory used to track the warnings.
"""


def short(kind: Kind) -> str:
    """Return the short name of a resource type, such as "Cluster"."""
    return kind.rpartition(".")[2]


class Resource(msgspec.Struct, frozen=True, gc=False):
    """An encoded resource, ready to be included in a response."""

    name: str
    version: str
    body: bytes
    """The resource as a serialized ``google.protobuf.Any``."""


class Assignments(msgspec.Struct, frozen=True):
    """The data from the catalog that a resource depends on."""

    localities: tuple[bytes, ...] = ()
    """The encoded localities of a service."""
    has_peers: bool = False
    """Whether the localities have several endpoints."""
    grpc_localities: tuple[bytes, ...] = ()
    """The localities for gRPC calls, if an instance has another port for them."""
    ring_localities: tuple[bytes, ...] = ()
    """The localities for proxyless gRPC, if it uses ring hash."""
    calls: CallSettings = NO_CALL_SETTINGS
    """The service's call settings. ``ResourceCache.find`` adds them just before it encodes."""


_EMPTY: Final = Assignments()


class _CacheKey(NamedTuple):
    """What distinguishes the cached resources of one service. See the module's docstring."""

    kind: Kind
    requested: str
    referred_as: str


class _Prepared(NamedTuple):
    """The assignments of a large service, and the service's revision when they were encoded."""

    revision: Revision | None
    assignments: Assignments


def encode_resource(
    kind: Kind, name: str, service: ServiceName, assignments: Assignments = _EMPTY
) -> Resource:
    """Encode a service's resource of the given type, under the name that the client requested."""
    encoded = encode(kind, _BUILDERS[kind](name, service, assignments))
    body = encode(ANY, {"type_url": kind, "value": encoded})
    version = hashlib.blake2b(body, digest_size=8).hexdigest()
    return Resource(name, version, body)


def _listener(name: str, service: ServiceName, _: Assignments) -> Message:
    manager = {
        "rds": {
            "route_config_name": name_of(service, GRPC),
            "config_source": _BY_ADS,
        },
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
        # Only the route's name shows for which cluster Envoy has found no instance.
        routes.append({"name": ROUTE_PREFIX + cluster, "match": match, "route": route})

    everything = {"name": name_of(service), "domains": ["*"], "routes": routes}
    return {"name": name, "virtual_hosts": [everything]}


def _cluster(name: str, service: ServiceName, assignments: Assignments) -> Message:
    variant = variant_of(name)
    # If two clusters shared their endpoints, Envoy would wait for them to be sent again.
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
    """Encode the localities of a service.

    ``calls`` only decides whether ring hash needs its own localities. The result does not include
    these settings, because a large service's result stays in use after they have changed.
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
    return Assignments(
        localities=localities,
        has_peers=has_peers,
        grpc_localities=for_grpc,
        ring_localities=for_ring,
    )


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
    """Encode the entries of a ``ClusterLoadAssignment``'s ``endpoints`` field."""
    encoded: list[bytes] = []
    for locality in localities:
        place = {"region": locality.site, "zone": locality.zone, "sub_zone": locality.sub_zone}
        header = {
            "locality": place,
            "load_balancing_weight": {"value": locality.weight},
        }

        # Concatenating encoded messages merges their fields.
        parts = [encode(_LOCALITY, header)]
        for endpoint in locality.endpoints:
            if is_grpc and endpoint.for_grpc:
                parts.append(_endpoint(endpoint.for_grpc))
            else:
                parts.append(_endpoint(endpoint))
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


def _referred_as(kind: Kind, requested: str, namespace: str) -> str:
    """Return the name of the service in a resource's references to other resources.

    A resource normally uses the name that the client has requested, because an agent groups the
    resources in its cache by that name. Envoy's routes are the exception. Envoy gets its clusters
    from a wildcard subscription, which lists them by their short names, so the routes use those.
    """
    if kind == RDS and variant_of(requested) != GRPC:
        full_name = full_resource(requested, namespace)
        return service_of(short_resource(full_name, namespace))
    return service_of(requested)


def _uses_instances(kind: Kind, name: str) -> bool:
    """Return True if a resource depends on the service's instances.

    A gRPC cluster does, because its policy depends on whether there are several endpoints.
    """
    return kind == EDS or (kind == CDS and variant_of(name) == GRPC)


_BUILDERS: Final = {LDS: _listener, RDS: _routes, CDS: _cluster, EDS: _assignment}


class ResourceCache:
    """A node's cache of encoded resources, shared by all streams.

    There are three caches, all indexed by service:

    - ``_cache`` holds finished resources. ``find`` fills it, unless the service is unknown or the
      resource is already outdated. ``forget`` removes a service's entry when the service changes.
    - ``_current`` holds the assignments of small services. ``find`` encodes them on demand, and
      ``forget`` removes them too.
    - ``_prepared`` holds the assignments of large services, which take too long to encode in one
      step, so ``prepare`` encodes them in time slices. They remain in use after a change, until
      ``prepare`` replaces them, or the service becomes small or disappears.
    """

    def __init__(
        self,
        catalog: Callable[[], CatalogReader],
        missing_sites: Callable[[ServiceName], Collection[str]] = lambda _: (),
    ) -> None:
        self._missing_sites = missing_sites
        self._catalog = catalog
        self._cache: dict[ServiceName, dict[_CacheKey, Resource]] = {}
        self._current: dict[ServiceName, Assignments] = {}
        self._prepared: dict[ServiceName, _Prepared] = {}
        self._warned: set[ServiceName] = set()
        self._preparing = asyncio.Lock()

    async def prepare(self, kind: Kind, requested: str, namespace: str = "") -> None:
        """Encode a resource ahead of ``find``, in time slices if its service is large.

        If a large service changes meanwhile, ``find`` returns the earlier state, and
        ``is_outdated`` returns True.
        """
        full_name = full_resource(requested, namespace)
        service = service_of(full_name)
        key = _CacheKey(kind, requested, _referred_as(kind, requested, namespace))
        if not self._is_known(service) or key in self._cache.get(service, ()):
            return

        if _uses_instances(kind, full_name) and is_large(self._catalog().rows(service)):
            await self._prepare_assignments(kind, full_name)

        # The result is not needed yet. This call caches it, so that the caller's ``find`` is quick.
        self.find(kind, requested, namespace)

    async def _prepare_assignments(self, kind: Kind, full_name: str) -> None:
        """Encode a large service's assignments into ``_prepared``, unless they are recent."""
        service = service_of(full_name)
        before = self._prepared.get(service)
        async with self._preparing:
            catalog = self._catalog()
            if before is not None and not self.is_outdated(kind, full_name):
                return
            # If another stream has prepared the service while this one waited for the lock, that
            # result is recent enough.
            if self._prepared.get(service) is not before:
                return

            revision = catalog.service_revision(service)
            rule = catalog.routing(service)
            calls = catalog.call_settings(service)
            assignments = await in_slices(assignments_of(catalog.records(service), rule, calls))
            self._prepared[service] = _Prepared(revision, assignments)

    def is_outdated(self, kind: Kind, name: str) -> bool:
        """Return True if a large service has changed since this resource was prepared."""
        service = service_of(name)
        prepared = self._prepared.get(service)
        if prepared is None or not _uses_instances(kind, name):
            return False
        return prepared.revision != self._catalog().service_revision(service)

    def _is_known(self, service: ServiceName) -> bool:
        return self._catalog().service(service) is not None

    def find(self, kind: Kind, requested: str, namespace: str = "") -> Resource | None:
        """Return the resource with this name, or None if the name is not a valid service name.

        A service without instances still has a listener, routes and a cluster, but no endpoints.
        Calls to such a service fail immediately, whereas gRPC would wait 15 s for a missing
        listener. Keeping the listener also avoids a problem in grpc-js 1.14, which ignores a
        listener that is deleted and later restored unchanged.
        """
        full_name = full_resource(requested, namespace)
        service = service_of(full_name)
        if not service:
            return None

        referred_as = _referred_as(kind, requested, namespace)
        # Don't cache resources for unknown services, because clients can request any number of
        # names.
        if not self._is_known(service):
            self._prepared.pop(service, None)
            without_instances = Assignments(calls=self.call_settings(service))
            return encode_resource(kind, requested, referred_as, without_instances)

        cached = self._cache.setdefault(service, {})
        key = _CacheKey(kind, requested, referred_as)
        resource = cached.get(key)
        if resource is None:
            assignments = self._assignments(kind, full_name)
            assignments = replace(assignments, calls=self.call_settings(service))
            resource = encode_resource(kind, requested, referred_as, assignments)
            if len(cached) < _NAMES_PER_SERVICE_MAX and not self.is_outdated(kind, full_name):
                cached[key] = resource
        return resource

    def call_settings(self, service: ServiceName) -> CallSettings:
        return self._catalog().call_settings(service)

    def awaits_site(self, name: str) -> bool:
        """Return True if the endpoints are unknown until a remote site has been copied."""
        service = service_of(name)
        return bool(service and self._missing_sites(service))

    def _assignments(self, kind: Kind, name: str) -> Assignments:
        """Return the data that a resource needs about the instances, and cache it if it is new."""
        catalog = self._catalog()
        service = service_of(name)
        if catalog.service(service) is None or not _uses_instances(kind, name):
            return _EMPTY

        if service in self._prepared and is_large(catalog.rows(service)):
            return self._prepared[service].assignments

        self._prepared.pop(service, None)
        if service not in self._current:
            records = (catalog.service(service) or {}).values()
            self._warn_unreachable(service, [record.instance.host for record in records])
            rule = catalog.routing(service)
            calls = catalog.call_settings(service)
            self._current[service] = at_once(assignments_of(records, rule, calls))
        return self._current[service]

    def further_clusters(self, service: ServiceName) -> list[str]:
        """Return the names of Envoy's clusters for a service, except for the plain name."""
        return [name_of(service, HTTP2)] if self.lists(name_of(service)) else []

    def lists(self, name: str) -> bool:
        """Return True if the name is the canonical name of a cluster that has instances."""
        service = service_of(name)
        catalog = self._catalog()
        # Envoy would request the endpoints of an overlong name, which would end its stream.
        is_valid = len(name) <= STRING_CHARS_MAX and is_canonical(name)
        if not is_valid or not self._is_known(service):
            return False

        # A name such as 'orders.SITE' selects one site of a service, and is not a service itself.
        # For such a name, ``granted_as`` returns the underlying service, 'orders', instead.
        underlying_services = catalog.granted_as(service)
        return service in underlying_services

    def names(self) -> Iterable[str]:
        """Return the resource names of all services, for wildcard subscriptions."""
        return map(name_of, self._catalog().service_names())

    def forget(self, services: Iterable[ServiceName]) -> None:
        for service in services:
            self._cache.pop(service, None)
            self._current.pop(service, None)
            if service in self._prepared and self._catalog().service(service) is None:
                del self._prepared[service]

    def forget_all(self) -> None:
        """Clear the cache."""
        self._cache.clear()
        self._current.clear()
        self._prepared.clear()

    def filtered_by(self, catalog: Callable[[], CatalogReader]) -> "FilteredResources":
        """Return a view of this cache that only exposes the services visible in ``catalog``."""
        return FilteredResources(self, catalog)

    def _warn_unreachable(self, service: ServiceName, hosts: list[str]) -> None:
        """Log a warning, once per service, if an instance's host is not an IP address."""
        named = [host for host in hosts if not numeric(host)]
        if named and service not in self._warned and len(self._warned) < _WARNED_MAX:
            self._warned.add(service)
            log.warning(
                "Service %s has %d of %d instances registered with a host name, such as %r. xDS "
"omits them because it only supports IP addresses. Register them by IP address.",
                service, len(named), len(hosts), named[0],
            )  # fmt: skip


class FilteredResources:
    """The xDS resources that one principal may see.

    A service that the principal may not see appears to have no endpoints. An error cannot be used
    instead, because xDS errors close the whole stream, which would break the client's calls to
    other services.
    """

    def __init__(self, whole: ResourceCache, catalog: Callable[[], CatalogReader]) -> None:
        self._whole = whole
        self._catalog = catalog

    def find(self, kind: Kind, name: str, namespace: str = "") -> Resource | None:
        """Return the resource with this name.

        If the principal may not see the service, the resource has no endpoints.
        """
        service = service_of(full_resource(name, namespace))
        if service and not self._catalog().shows(service):
            return encode_resource(kind, name, _referred_as(kind, name, namespace))
        return self._whole.find(kind, name, namespace)

    def call_settings(self, service: ServiceName) -> CallSettings:
        """Return a service's call settings, or none if the principal may not see the service."""
        is_shown = self._catalog().shows(service)
        return self._whole.call_settings(service) if is_shown else NO_CALL_SETTINGS

    def further_clusters(self, service: ServiceName) -> list[str]:
        """Return the names of Envoy's clusters for a service, except for the plain name."""
        return self._whole.further_clusters(service) if self._catalog().shows(service) else []

    def awaits_site(self, name: str) -> bool:
        """Return True if the endpoints are unknown until a remote site has been copied."""
        return self._whole.awaits_site(name) and self._catalog().shows(service_of(name))

    def lists(self, name: str) -> bool:
        """Return True if a wildcard subscription includes this name."""
        return self._catalog().shows(service_of(name)) and self._whole.lists(name)

    def names(self) -> Iterable[str]:
        """Return the resource names of all visible services."""
        return map(name_of, self._catalog().service_names())
