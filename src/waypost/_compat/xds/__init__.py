"""The xDS API, which pushes service discovery updates to Envoy and proxyless gRPC clients.

The package has three layers. ``names``, ``endpoints`` and ``resources`` convert records to xDS
resources. ``subscription``, ``stream``, ``sotw`` and ``delta`` implement the stream protocols
without I/O. ``messages``, ``streams``, ``stream_handler`` and ``server`` connect them to gRPC.
"""

from waypost._extensions import Command, Extension

EXTENSION = Extension(
    "xDS",
    listener="listener:XdsListener",
    extra="xds",
    options="options:OPTIONS",
    metrics="metrics:METRICS",
    commands={
        "xds-bootstrap": Command(
            "bootstrap:xds_bootstrap", "Print the xDS bootstrap file for a gRPC client."
        )
    },
)
