"""Cache the encoded xDS resources of a node, and hide those that a client may not see.

Each resource is encoded once for all streams, and cached until its service changes. Its *kind* says
whether it is a listener, routes (``RDS``), a cluster (``CDS``) or endpoints (``EDS``). The suffix
of its name selects a *variant*. Envoy uses ``orders`` for HTTP/1.1 and ``orders:h2`` for HTTP/2,
and proxyless gRPC clients use ``orders:grpc``.

A client may have a default namespace, so the code distinguishes the following names. The examples
are for a client in the namespace ``team-a``.

- ``requested`` is the resource name as the client has sent it, such as ``orders:h2``. The resource
  is returned under this name.
- ``full_name`` is that name with the namespace applied, such as ``orders.service.team-a.ns:h2``.
- ``service`` is the service that ``full_name`` refers to in the catalog.
- ``referred_as`` is the name by which the resource refers to the service's other resources, such as
  ``orders``.
"""

from collections.abc import Callable, Collection, Iterable
from typing import Final, NamedTuple

from msgspec.structs import replace

from waypost._compat.xds.assignment_cache import AssignmentCache
from waypost._compat.xds.names import (
    GRPC,
    HTTP2,
    full_resource,
    is_canonical,
    name_of,
    service_of,
    short_resource,
    variant_of,
)
from waypost._compat.xds.resources import (
    CDS,
    EDS,
    NO_ASSIGNMENTS,
    RDS,
    Assignments,
    Kind,
    Resource,
    encode_resource,
)
from waypost._protocol.calls.call_settings import NO_CALL_SETTINGS, CallSettings
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost._server.runtime.chunking import is_large
from waypost.model import ServiceName
from waypost.model._limits import STRING_CHARS_MAX

_NAMES_PER_SERVICE_MAX: Final = 48
"""The maximum number of cached resources per service.

A client can append any port to a service name, so one service can have a very large number of
resource names.
"""


class _CacheKey(NamedTuple):
    """What distinguishes the cached resources of one service. See the module's docstring."""

    kind: Kind
    requested: str
    referred_as: str


def _referred_as(kind: Kind, requested: str, namespace: str) -> str:
    """Return the name of the service in a resource's references to other resources.

    A resource normally uses the name that the client has requested, because an agent groups the
    resources in its cache by that name. Envoy's routes are the exception. Envoy gets its clusters
    from a wildcard subscription, which lists them by their short names, so the routes use those.
    For example, in the namespace ``team-a``, Envoy's routes ``team-a/orders`` refer to ``orders``.
    """
    is_for_envoy = variant_of(requested) != GRPC
    if kind == RDS and is_for_envoy:
        full_name = full_resource(requested, namespace)
        short_name = short_resource(full_name, namespace)
        return service_of(short_name)
    return service_of(requested)


def _uses_instances(kind: Kind, full_name: str) -> bool:
    """Return True if a resource depends on the service's instances.

    A gRPC cluster does, because its policy depends on whether there are several endpoints.
    """
    return kind == EDS or (kind == CDS and variant_of(full_name) == GRPC)


class ResourceCache:
    """A node's cache of encoded resources, shared by all streams.

    ``find`` encodes and caches a resource, and ``forget`` removes it when its service changes.
    Several resources of a service contain its *assignments*, which are its encoded endpoints. Those
    come from an ``AssignmentCache``.
    """

    def __init__(
        self,
        catalog: Callable[[], CatalogReader],
        missing_sites: Callable[[ServiceName], Collection[str]] = lambda _: (),
    ) -> None:
        """``missing_sites`` returns the remote sites of a service that are not copied yet."""
        self._missing_sites = missing_sites
        self._catalog = catalog
        self._cache: dict[ServiceName, dict[_CacheKey, Resource]] = {}
        self._assignments = AssignmentCache(catalog)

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
            await self._assignments.prepare_large(service)

        # The result is not needed yet. This call caches it, so that the caller's ``find`` is quick.
        self.find(kind, requested, namespace)

    def is_outdated(self, kind: Kind, full_name: str) -> bool:
        """Return True if a large service has changed since this resource was prepared."""
        service = service_of(full_name)
        return _uses_instances(kind, full_name) and self._assignments.is_outdated(service)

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
            self._assignments.discard_large(service)
            without_instances = Assignments(calls=self.call_settings(service))
            return encode_resource(kind, requested, referred_as, without_instances)

        cached = self._cache.setdefault(service, {})
        key = _CacheKey(kind, requested, referred_as)
        resource = cached.get(key)
        if resource is None:
            uses_instances = _uses_instances(kind, full_name)
            assignments = self._assignments.find(service) if uses_instances else NO_ASSIGNMENTS
            assignments = replace(assignments, calls=self.call_settings(service))
            resource = encode_resource(kind, requested, referred_as, assignments)
            if len(cached) < _NAMES_PER_SERVICE_MAX and not self.is_outdated(kind, full_name):
                cached[key] = resource
        return resource

    def call_settings(self, service: ServiceName) -> CallSettings:
        return self._catalog().call_settings(service)

    def awaits_site(self, full_name: str) -> bool:
        service = service_of(full_name)
        return bool(service and self._missing_sites(service))

    def further_clusters(self, service: ServiceName) -> list[str]:
        return [name_of(service, HTTP2)] if self.lists(name_of(service)) else []

    def lists(self, full_name: str) -> bool:
        """Return True if a wildcard subscription includes this name.

        It includes the canonical name of each of Envoy's clusters whose service has instances.
        """
        service = service_of(full_name)
        # Envoy would request the endpoints of an overlong name, which would end its stream.
        is_valid = len(full_name) <= STRING_CHARS_MAX and is_canonical(full_name)
        return is_valid and self._is_known(service) and not self._selects_site(service)

    def _selects_site(self, service: ServiceName) -> bool:
        """Return True for a name such as ``orders.SITE``, which selects one site of a service."""
        # ``granted_as`` returns the real services behind a name, which here is only ``orders``.
        real_services = self._catalog().granted_as(service)
        return service not in real_services

    def names(self) -> Iterable[str]:
        """Return the resource names of all services, for wildcard subscriptions."""
        return map(name_of, self._catalog().service_names())

    def forget(self, services: Iterable[ServiceName]) -> None:
        for service in services:
            self._cache.pop(service, None)
            self._assignments.forget(service)

    def forget_all(self) -> None:
        self._cache.clear()
        self._assignments.clear()

    def filtered_by(self, catalog: Callable[[], CatalogReader]) -> "FilteredResources":
        """Return a view of this cache that only exposes the services visible in ``catalog``."""
        return FilteredResources(self, catalog)


class FilteredResources:
    """The xDS resources that one principal may see.

    A service that the principal may not see appears to have no endpoints. An error cannot be used
    instead, because xDS errors close the whole stream, which would break the client's calls to
    other services.
    """

    def __init__(self, whole: ResourceCache, catalog: Callable[[], CatalogReader]) -> None:
        self._whole = whole
        self._catalog = catalog

    def find(self, kind: Kind, requested: str, namespace: str = "") -> Resource | None:
        """Return the resource with this name.

        If the principal may not see the service, the resource has no endpoints.
        """
        service = service_of(full_resource(requested, namespace))
        if service and not self._catalog().shows(service):
            return encode_resource(kind, requested, _referred_as(kind, requested, namespace))
        return self._whole.find(kind, requested, namespace)

    def call_settings(self, service: ServiceName) -> CallSettings:
        """Return a service's call settings, or none if the principal may not see the service."""
        is_shown = self._catalog().shows(service)
        return self._whole.call_settings(service) if is_shown else NO_CALL_SETTINGS

    def further_clusters(self, service: ServiceName) -> list[str]:
        return self._whole.further_clusters(service) if self._catalog().shows(service) else []

    def awaits_site(self, full_name: str) -> bool:
        return self._whole.awaits_site(full_name) and self._catalog().shows(service_of(full_name))

    def lists(self, full_name: str) -> bool:
        return self._catalog().shows(service_of(full_name)) and self._whole.lists(full_name)

    def names(self) -> Iterable[str]:
        return map(name_of, self._catalog().service_names())
