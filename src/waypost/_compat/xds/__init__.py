"""The xDS API, which pushes service discovery updates to Envoy and proxyless gRPC clients.

``server`` authenticates a client's gRPC stream, and ``stream_handler`` reads its requests and
writes its responses. The protocol has no I/O: ``sotw`` or ``delta`` interprets a request,
``subscription`` tracks what the client has, and ``stream`` orders the responses. When a service
changes, ``streams`` wakes the open streams, which find the new resources in ``resource_cache``.
``resources``, ``endpoints`` and ``policy`` build them from the catalog. Clients report their calls
on other streams, which ``report_streams`` reads.

The words are those of xDS. A client subscribes to listeners (LDS), routes (RDS), clusters (CDS) and
endpoints (EDS), by name or with a wildcard. A cluster's assignment lists its endpoints in weighted
localities. A response is outstanding until the client accepts it (ACK) or rejects it (NACK).

A change marks the names of its resources as dirty. Each step of a stream looks up a limited number
of them, so that it does not block the event loop for long. The drain of an instance waits for a
``Receipt`` from each stream that subscribes to its service's endpoints, which confirms that the
client has accepted their current state.
"""

from waypost._base.extensions import Command, Extension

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
