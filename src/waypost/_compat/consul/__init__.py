"""The Consul HTTP API (``/v1/…``), implemented on top of the registry's operations.

``app`` finds a request's handler in ``routes``, and gives it a ``Call``, with which it reads,
writes and responds. The handlers are grouped like the chapters of Consul's documentation. For
example, ``agent_services`` handles a registration: ``bodies`` decodes it into a struct, its *form*,
``service_forms`` and ``check_forms`` convert it, and the handler commits one log entry. ``health``
handles a query for a service: ``lookups`` waits as the query demands and selects the instances, and
``catalog_view`` renders them. ``state`` holds the caches that the handlers share.

Consul's nodes are machines, its services are Waypost's instances, and its datacenters are Waypost's
sites. A blocking query waits until its data changes. A *topic* stands for that data: it has an
index that grows with each change, and wakes the waiting queries.

The behavior follows Consul 1.16, as defined by its HTTP API documentation and its source code (MPL
2.0). Error messages that Consul also sends are copied verbatim, because clients match on them.
"""

from waypost._base.extensions import Extension

EXTENSION = Extension(
    "Consul", listener="listener:ConsulListener", path="v1", options="options:OPTIONS"
)
