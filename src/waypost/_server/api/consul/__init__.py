"""The Consul HTTP API (``/v1/…``): what Consul's clients ask and are told, over the same verbs.

Reading order: ``routes`` (what is served), ``app`` and ``call`` (from a request to its handler,
and back), then a chapter of Consul's documentation: ``agent``, ``catalog``, ``health``, ``kv``,
``sessions``, ``txn``, ``events``.  ``bodies`` and ``names`` read what clients write,
``catalog_view`` writes what they read, and ``blocking_queries`` has those who wait.  ``state``
holds the caches and topics that the handlers share.

Behaviour is that of Consul 1.16: its documentation of the HTTP API, and its source (MPL 2.0).
"""
