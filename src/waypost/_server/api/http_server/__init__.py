"""The HTTP server that all HTTP-based APIs share.

``server`` listens on the port, and ``open_connections`` limits the number of clients. A
``connection`` gets each ``request`` from its ``request_parser``, and starts the handler at once, in
an ``eager_task``. ``dispatcher`` authenticates the request and selects the API, and ``output``
writes the response. ``app`` is the base class of the APIs.
"""
