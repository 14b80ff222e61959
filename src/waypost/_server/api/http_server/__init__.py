"""The HTTP server that all HTTP-based APIs share.

``server`` listens on the port, and ``connection`` parses each ``request`` and starts its handler at
once, in an ``eager_task``. ``dispatcher`` authenticates the request and selects the API. ``app`` is
the base class of the APIs.
"""
