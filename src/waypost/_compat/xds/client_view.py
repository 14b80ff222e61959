"""Adapt the shared xDS resources to one client.

The client may omit its default namespace from resource names, so this module converts between its
short names and the full ones. It also removes outlier detection, which ejects failing endpoints,
for the gRPC libraries in which that feature is not known to be safe.
"""

from collections.abc import Iterable
from typing import Final

from waypost._compat.xds.names import GRPC, full_resource, service_of, short_resource, variant_of
from waypost._compat.xds.resource_cache import FilteredResources, ResourceCache
from waypost._compat.xds.resources import CDS, Assignments, Kind, Resource, encode_resource
from waypost.model import ServiceName

_EJECTING_LIBRARIES: Final = ("gRPC C-core", "gRPC Go", "gRPC Node")
"""The user agents of the gRPC libraries that get outlier detection.

With outlier detection, grpc-java 1.85 can lose a call that starts while an endpoint is removed, and
the call then outlasts its deadline. The list names the safe libraries rather than the unsafe ones.
An agent requests resources under its own name and may serve them to any library, so an unknown
user agent must get no outlier detection.
"""


class ClientView:
    def __init__(self, finder: ResourceCache | FilteredResources, namespace: str) -> None:
        self.namespace = namespace
        """The client's default namespace, which its first request may replace."""
        self._finder = finder
        self.client = ""
        """The client's id and user agent, from its first request."""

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
