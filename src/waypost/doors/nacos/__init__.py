"""The door for Nacos' clients: naming by gRPC and HTTP, and the configuration that Dubbo needs.

``names`` and ``hosts`` translate, ``catalog_view`` reads and ``registrations`` writes.  ``door``
serves these over HTTP, and ``server`` over gRPC, with one ``conversation`` for each client.
"""
