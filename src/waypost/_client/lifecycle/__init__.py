"""Keeps a server registered, from its start to its stop. The package imports no server library.

In an application, Waypost's hook only measures requests, and rejects those that were meant for
another service. Each worker of the server has an *observer*, a thread that reports the hook's
measurements and the server's address to the *registrar*, the one process that registers the
instance. The registrar is ``waypost run`` or ``waypost register``, or else one of the server's own
processes (see ``election``). Any other worker imports neither the client nor asyncio.

From a start to a stop:

1. An integration wraps the application in ``middleware``, which counts into the ``load_meter`` of
   its ``hook``, and starts an ``observer``. That sends ``messages`` over the ``channel``.
2. In the registrar, ``observed`` combines the workers into one server.
3. Once that server listens, ``lifecycle`` has ``registrar`` register it and follow its readiness.
4. After a stop signal, ``lifecycle`` drains the instance, stops the server and deregisters.
"""
