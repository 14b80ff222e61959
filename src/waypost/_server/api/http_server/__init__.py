"""The HTTP server that all HTTP-based APIs share.

``server`` listens on the port, ``connection`` and ``exchange`` translate between bytes and ASGI,
``dispatcher`` authenticates each request and selects its API, ``app`` defines the base class of the
APIs, and ``router`` matches paths to handlers.
"""
