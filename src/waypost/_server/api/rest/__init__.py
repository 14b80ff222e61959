"""The REST API, including server-sent events, metrics and the web console.

``http_server`` passes each authenticated request to ``RestApi`` (``app``). A registration continues
like this:

1. The table in ``routes`` gives the ``Operation`` for the method and the path.
2. ``RestApi.call`` validates the parameters into a ``Call`` (``call``), and decodes the body as the
   operation's struct, here ``Registration`` (``bodies``).
3. The operation's handler, here ``register`` (``handlers``), calls ``NodeRegistry.register`` and
   encodes the result. If it raises an error, the client gets a problem document (``errors``).

Handlers contain no registry logic. ``routes`` is also the source of ``/openapi.json`` and of
``docs/reference/http.md``, which show the docstrings of the bodies and their fields.
"""
