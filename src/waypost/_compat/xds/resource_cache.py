"""Cache the encoded xDS resources of a node, and hide those that a client may not see.

Each resource is encoded once for all streams, and cached until its service changes. The suffix of
its name selects a variant (see ``names``).

A client may have a default namespace, so the code distinguishes the following names. The examples
are for a client in the namespace ``team-a``.

- ``requested`` is the resource name as the client has sent it, such as ``orders:h2``. The resource
  is returned under this name.
- ``full_name`` is that name with the namespace applied, such as ``orders.service.team-a.ns:h2``.
- ``service`` is the service that ``full_name`` refers to in the catalog.
- ``referred_as`` is the name by which the resource refers to the service's other resources, such as
  ``orders``.

``ClientView`` adapts the shared resources to one client. It converts between the client's short
names and the full ones. It also removes outlier detection, which ejects failing endpoints, for the
gRPC libraries in which that feature is not known to be safe.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable
from typing import Final, NamedTuple

from msgspec.structs import replace

from waypost._base.protocol.calls.call_settings import NO_CALL_SETTINGS, CallSettings
from waypost._compat.xds.endpoints import numeric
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
    assignments_of,
    encode_resource,
)
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost._server.runtime.chunking import at_once, in_slices, is_large
from waypost.model import Revision, ServiceName
from waypost.model._limits import STRING_CHARS_MAX

log = logging.getLogger("waypost.api.xds")

# The maximum number of services for which `_warn_unreachable` logs a warning. The limit bounds both
# the log output and the memory used to track the warnings.
_WARNED_MAX: Final = 1_000

# The maximum number of cached resources per service. A client can append any port to a service
# name, so one service can have a very large number of resource names.
_NAMES_PER_SERVICE_MAX: Final = 48

# The user agents of the gRPC libraries that get outlier detection. With outlier detection,
# grpc-java 1.85 can lose a call that starts while an endpoint is removed, and the call then
# outlasts its deadline. The list names the safe libraries rather than the unsafe ones. An agent
# requests resources under its own name and may serve them to any library, so an unknown user agent
# must get no outlier detection.
_EJECTING_LIBRARIES: Final = ("gRPC C-core", "gRPC Go", "gRPC Node")


class _Prepared(NamedTuple):
    """The assignments of a large service, and the service's revision when they were encoded."""

    revision: Revision | None
    assignments: Assignments


class AssignmentCache:
    """The assignments of a node's services, which several resources of a service share.

    The assignments of a small service are encoded on demand, and are dropped when it changes.

    Those of a large service take too long to encode in one step, so ``prepare_large`` encodes them
    in time slices. They remain in use after a change, until ``prepare_large`` replaces them, or the
    service becomes small or disappears.
    """

    def __init__(self, catalog: Callable[[], CatalogReader]) -> None:
        self._catalog = catalog
        self._small: dict[ServiceName, Assignments] = {}
        self._large: dict[ServiceName, _Prepared] = {}
        self._warned: set[ServiceName] = set()
        self._preparing = asyncio.Lock()

    async def prepare_large(self, service: ServiceName) -> None:
        """Encode a large service's assignments in time slices, unless they are recent."""
        before = self._large.get(service)
        async with self._preparing:
            catalog = self._catalog()
            is_up_to_date = before is not None and not self.is_outdated(service)
            if is_up_to_date:
                return
            # If another stream has prepared the service while this one waited for the lock, that
            # result is recent enough.
            if self._large.get(service) is not before:
                return

            revision = catalog.service_revision(service)
            rule = catalog.routing(service)
            calls = catalog.call_settings(service)
            assignments = await in_slices(assignments_of(catalog.records(service), rule, calls))
            self._large[service] = _Prepared(revision, assignments)

    def is_outdated(self, service: ServiceName) -> bool:
        """Return True if a large service has changed since it was prepared."""
        prepared = self._large.get(service)
        if prepared is None:
            return False
        return prepared.revision != self._catalog().service_revision(service)

    def find(self, service: ServiceName) -> Assignments:
        """Return the assignments of a known service, and encode them now if none are cached."""
        catalog = self._catalog()
        if service in self._large and is_large(catalog.rows(service)):
            return self._large[service].assignments

        self.discard_large(service)  # The service may have become small.
        if service not in self._small:
            records = (catalog.service(service) or {}).values()
            self._warn_unreachable(service, [record.instance.host for record in records])
            rule = catalog.routing(service)
            calls = catalog.call_settings(service)
            self._small[service] = at_once(assignments_of(records, rule, calls))
        return self._small[service]

    def forget(self, service: ServiceName) -> None:
        """Drop the assignments of a changed service, unless it is large and still exists."""
        self._small.pop(service, None)
        if service in self._large and self._catalog().service(service) is None:
            self.discard_large(service)

    def discard_large(self, service: ServiceName) -> None:
        self._large.pop(service, None)

    def clear(self) -> None:
        self._small.clear()
        self._large.clear()

    def _warn_unreachable(self, service: ServiceName, hosts: list[str]) -> None:
        """Log a warning, once per service, if an instance's host is not an IP address."""
        host_names = [host for host in hosts if not numeric(host)]
        if host_names and service not in self._warned and len(self._warned) < _WARNED_MAX:
            self._warned.add(service)
            log.warning(
                "Service %s has %d of %d instances registered with a host name, such as %r. xDS "
"omits them because it only supports IP addresses. Register them by IP address.",
                service, len(host_names), len(hosts), host_names[0],
            )  # fmt: skip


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
    Several resources of a service contain its assignments, which come from an ``AssignmentCache``.
    """

    def __init__(
        self,
        catalog: Callable[[], CatalogReader],
        missing_sites: Callable[[ServiceName], Collection[str]] = lambda _: (),
    ) -> None:
        """Create the cache.

        ``missing_sites`` returns the remote sites of a service that are not copied yet.
        """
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

    def filtered_by(self, catalog: Callable[[], CatalogReader]) -> FilteredResources:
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
        """Return a service's call settings, or empty ones if the principal may not see it."""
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


class ClientView:
    def __init__(self, finder: ResourceCache | FilteredResources, namespace: str) -> None:
        # The client's default namespace, which its first request may replace.
        self.namespace = namespace
        self._finder = finder
        self.client = ""  # The client's id and user agent, from its first request.

    def awaits_site(self, name: str) -> bool:
        return self._finder.awaits_site(full_resource(name, self.namespace))

    def lists(self, name: str) -> bool:
        full = full_resource(name, self.namespace)
        return short_resource(full, self.namespace) == name and self._finder.lists(full)

    def names(self) -> Iterable[str]:
        return (short_resource(name, self.namespace) for name in self._finder.names())

    def further_clusters(self, service: ServiceName) -> list[str]:
        names = self._finder.further_clusters(service)
        return [short_resource(name, self.namespace) for name in names]

    def find(self, kind: Kind, name: str) -> Resource | None:
        """Return the resource with this name, or None if the name is invalid."""
        is_grpc_cluster = kind == CDS and variant_of(name) == GRPC and service_of(name)
        if is_grpc_cluster and not any(library in self.client for library in _EJECTING_LIBRARIES):
            calls = self._finder.call_settings(service_of(full_resource(name, self.namespace)))
            # Encode the cluster as if the service had no instances, which omits outlier detection.
            return encode_resource(kind, name, service_of(name), Assignments(calls=calls))
        return self._finder.find(kind, name, self.namespace)
