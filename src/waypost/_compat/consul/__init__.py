"""The Consul HTTP API (``/v1/…``), implemented on top of the registry's operations.

``app`` finds a request's handler in ``routes``, and gives it a ``Call``, with which it reads,
writes and responds. The handlers are grouped like the chapters of Consul's documentation. For
example, ``agent_services`` handles a registration: ``bodies`` decodes it, ``service_forms`` and
``check_forms`` convert it, and the handler commits one log entry. ``health`` handles a query for a
service: ``lookups`` waits as the query demands and selects the instances, and ``catalog_view``
renders them. ``state`` holds the caches that the handlers share.

Terms:

- Consul's nodes are machines, its services are Waypost's instances, and its datacenters are
  Waypost's sites.
- A *form* is the struct into which a request's body is decoded.
- A *service entry* is one instance in the response of ``health/service`` or ``catalog/service``.
- A *blocking query* is a request that waits until its data changes. A *topic* stands for that data:
  it has an index that grows with each change, and wakes the waiting queries.
- A check's *parent* is the instance or the node to which the check belongs.

The behavior follows Consul 1.16, as defined by its HTTP API documentation and its source code (MPL
2.0). Error messages that Consul also sends are copied verbatim, because clients match on them.
"""

from waypost._base.extensions import Extension

EXTENSION = Extension(
    "Consul", listener="listener:ConsulListener", path="v1", options="options:OPTIONS"
)
