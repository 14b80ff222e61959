"""The door for Nacos' clients: naming by gRPC and HTTP, and the configuration that Dubbo needs.

``names`` and ``instances`` translate, ``catalog_view`` reads and ``registrations`` writes.
``door`` serves these over HTTP, and ``server`` over gRPC, to each ``connected_client``.
"""
