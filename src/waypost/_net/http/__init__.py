"""HTTP messages and connections.

``stream`` is the interface to one request and its response, and knows no version of HTTP.
``h1_server`` and ``h1_client`` provide streams on HTTP/1.1 connections, whose bytes ``h1_codec``
reads and writes without I/O. ``h2_server`` and ``h2_client`` do so for HTTP/2, on top of
``h2_connection``. ``grpc`` has the formats that gRPC adds to HTTP.

The registry's own HTTP server shares only ``request_parser``.
"""
