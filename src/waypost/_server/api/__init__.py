"""The server's APIs, each of which translates one protocol into registry operations.

An API only parses requests and renders responses. The registry makes all decisions. An API writes
through ``NodeRegistry`` or a feature, and reads through the ``ReadView`` of its client.

``native`` serves Waypost's own clients, and ``dns`` serves resolvers. ``rest``, ``prometheus`` and
the HTTP APIs in ``_compat`` share the port of ``http_server``.
"""
