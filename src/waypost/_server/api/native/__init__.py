"""The native API, a framed TCP protocol for the client library, the CLI and agents.

A registration, which is a WRITE frame with a ``Register`` command, takes this path:

1. ``server`` creates a ``NativeConnection`` (``connection``), which splits the input into frames.
2. ``RequestHandler.take`` (``handler``) receives each frame. HELLO has authenticated the client,
   and ATTACH has tied a session to the connection (``session``).
3. ``RequestHandler._write`` validates the commands (``commands``), and offers them to the log with
   ``Node.offer``, through the principal if there is one. For speed, it bypasses ``NodeRegistry``.
4. After the commit, the node calls ``RequestHandler.completed``, which sends the OUTCOMES frame
   through the connection's base class, ``FramedConnection`` (``framed_connection``).

``handler`` passes every other kind of request to ``watches``, ``key_watches``, ``lookups`` or one
of the ``*_requests`` modules. A request that may have to wait runs in a task (``requester``). Most
of those receive a PIECE frame, the general response whose body depends on the request. A request
that fails receives a FAULT frame. ``design/protocol.md`` specifies all frames.

An agent also connects to the native port to tunnel the requests of another API.
"""
