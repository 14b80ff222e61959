"""Withhold from an xDS client the policy that its library cannot apply safely."""

from typing import Final

from waypost._server.api.xds.names import GRPC, service_of, variant_of
from waypost._server.api.xds.resources import CDS, Kind, Resource, encode_resource
from waypost._server.api.xds.stream import Source

_EJECTING_LIBRARIES: Final = ("gRPC C-core", "gRPC Go", "gRPC Node")
"""The user agents of the gRPC libraries that get outlier detection.

With outlier detection, grpc-java 1.85 can lose a call that starts while an endpoint is removed, and
the call then outlasts its deadline. The list names the safe libraries, because an agent caches the
resources that it has requested itself, and may serve them to any library.
"""


class ClientView:
    """The resources for one stream."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self.client = ""
        """The client's id and user agent, from its first request."""
        self.awaits_site, self.further_clusters = source.awaits_site, source.further_clusters
        self.lists, self.names = source.lists, source.names

    def find(self, kind: Kind, name: str) -> Resource | None:
        """Return the resource with this name, or None if the name is invalid."""
        is_grpc_cluster = kind == CDS and variant_of(name) == GRPC and service_of(name)
        if is_grpc_cluster and not any(each in self.client for each in _EJECTING_LIBRARIES):
            # The cluster of a service without instances has no outlier detection.
            return encode_resource(kind, name, service_of(name))
        return self._source.find(kind, name)
