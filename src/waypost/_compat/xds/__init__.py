"""The xDS API, which pushes service discovery updates to Envoy and proxyless gRPC clients.

``server`` authenticates a client's gRPC stream, and ``stream_handler`` reads its requests and
writes its responses. The protocol has no I/O: ``sotw`` or ``delta`` interprets a request,
``subscription`` tracks what the client has, and ``stream`` orders the responses. When a service
changes, ``streams`` wakes the open streams, which find the new resources in ``resource_cache``.
``resources``, ``endpoints`` and ``policy`` build them from the catalog. Clients report their calls
on other streams, which ``report_streams`` reads.

Terms:

- A *resource kind* is LDS (listeners), RDS (routes), CDS (clusters) or EDS (endpoints). A client
  subscribes to resources by name, or to all of a kind with a *wildcard*.
- A *locality* is a weighted group of endpoints, named by a region, a zone and a sub-zone. A
  service's *assignments* are its localities as encoded for xDS.
- A name is *dirty* if its resource may have changed since it was last sent. Each step of a stream
  looks up a limited number of dirty names, so that it does not block the event loop for long.
- A response is *outstanding* until the client accepts it (ACK) or rejects it (NACK).
- A *receipt* confirms that a client has accepted the current state of some resources. The drain of
  an instance waits for a receipt from each stream that subscribes to its service's endpoints.
- The *reading cost* of a report estimates the CPU time to read it, in units of the time for one
  entry of an access log.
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
