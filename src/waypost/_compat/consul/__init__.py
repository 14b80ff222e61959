"""The Consul HTTP API (``/v1/…``), implemented on top of the registry's operations.

Start with ``routes``, which lists the endpoints, and with ``app`` and ``call``, which dispatch a
request to its handler. The handlers are grouped like the chapters of Consul's documentation:
``agent_reads``, ``agent_services``, ``agent_checks``, ``catalog``, ``health``, ``kv``,
``sessions``, ``txn`` and ``events``. They share these modules:

- ``bodies``, ``service_forms``, ``check_forms`` and ``names`` parse requests.
- ``agent`` finds the machine that a request refers to, and ``registration`` has the rules for ids.
- ``catalog_view`` renders responses, using ``node_view``, ``service_view`` and ``check_view``.
- ``precedence`` chooses among the instances that have the same id on a node.
- ``service_reads`` runs the queries for one service, and ``cached_service`` encodes its instances.
- ``blocking_queries`` implements long polling on the topics in ``topics`` and ``table_topics``.
- ``state`` holds the caches and the topics.

The behavior follows Consul 1.16, as defined by its HTTP API documentation and its source code (MPL
2.0). Error messages that Consul also sends are copied verbatim, because clients match on them.
"""

from waypost._extensions import Extension

EXTENSION = Extension(
    "Consul", listener="listener:ConsulListener", path="v1", options="options:OPTIONS"
)
