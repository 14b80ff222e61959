"""The Nacos API: naming over gRPC and HTTP, plus the configuration service that Dubbo needs.

``catalog_view`` and ``host_list`` implement reads, and ``registrations`` implements writes. ``app``
exposes them over HTTP. ``server`` exposes them over gRPC, with one ``connected_client`` per
connection. Names and instances are translated by ``names`` and ``instances``.
"""

from waypost._extensions import Extension

EXTENSION = Extension(
    "Nacos", listener="listener:NacosListener", path="nacos", metrics="metrics:METRICS"
)
