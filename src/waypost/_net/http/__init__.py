"""HTTP messages and connections.

``stream`` is the interface to one request and its response, and knows no version of HTTP.
``h1_server`` and ``h1_client`` provide streams on HTTP/1.1 connections. Without I/O, ``h1_codec``
writes their bytes, and ``h1_requests`` and ``h1_responses`` read them with ``h1_parts``.
``h2_server`` and ``h2_client`` provide streams on HTTP/2 connections, on top of ``h2_connection``
and ``h2_stream``. ``grpc`` has the formats that gRPC adds to HTTP.

The registry's own HTTP server shares only ``request_parser``.
"""
