"""The HTTP server that all HTTP-based APIs share.

A registration, ``PUT /api/v1/services/orders/instances/a``, takes this path:

1. ``server`` accepts the socket, and creates an ``HttpConnection`` (``connection``).
2. The connection's ``request_reader`` turns the bytes into a ``Request`` (``request``).
3. The connection runs ``ApiDispatcher.serve`` (``dispatcher``) in an eager task. The dispatcher
   selects an API by the first segment of the path, and authenticates the client.
4. The API, a subclass of ``HttpApi`` (``app``), finds the route and calls its handler. Here that is
   ``register`` in ``rest/handlers.py``, which calls ``NodeRegistry.register``.
5. ``Request.respond`` writes the handler's response to the connection's ``output``.

A cached read needs no task: in step 3, ``ApiDispatcher.at_once`` returns its response.

A client whose grants restrict its reads is served by a copy of the API that has the client's
filtered ``ReadView``. Idle connections, which neither run a request nor count toward a principal's
limits, are closed to make room for new ones (``open_connections``).
"""
