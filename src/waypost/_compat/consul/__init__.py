"""The Consul HTTP API (``/v1/…``), implemented on top of the registry's operations.

Start with ``routes``, which lists the endpoints, and with ``app`` and ``call``, which dispatch a
request to its handler. The handlers are grouped like the chapters of Consul's documentation:
``agent``, ``catalog``, ``health``, ``kv``, ``sessions``, ``txn`` and ``events``. ``bodies`` and
``names`` parse requests, ``catalog_view`` renders responses, and ``blocking_queries`` implements
long polling. ``state`` holds the caches and topics that the handlers share.

The behavior follows Consul 1.16, as defined by its HTTP API documentation and its source code (MPL
2.0). Error messages that Consul also sends are copied verbatim, because clients match on them.
"""

from waypost._extensions import Extension

EXTENSION = Extension(
    "Consul", listener="listener:ConsulListener", path="v1", options="options:OPTIONS"
)
