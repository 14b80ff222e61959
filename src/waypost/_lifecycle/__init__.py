"""Keeps a server registered, from its start to its stop. The package imports no server library.

One process *owns* an instance, and runs its ``lifecycle`` with one set of ``settings``. The owner
is ``waypost run`` or ``waypost register``. Without them, it is one of the server's own processes
(see ``ownership`` and ``owner``). The lifecycle reads a ``server``, registers it through a
``registrar``, and ends with a ``drain``. A deployed replica registers only when its ``claim``
allows it.

A ``hook`` only measures an application's requests. In each worker, an ``observer`` sends them and
the server's address to the owner, as ``messages`` over a ``channel``. There, ``observed`` combines
the workers into one server.

A worker that owns nothing imports neither the client nor asyncio.
"""
