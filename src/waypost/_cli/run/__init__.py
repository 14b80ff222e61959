"""The ``waypost register`` and ``waypost run`` commands.

- ``register`` and ``command`` read the arguments of the two commands.
- ``launch`` prepares the command line, the variables and the upstreams of a program.
- ``process`` starts the program, and waits for its end.
- ``provider`` keeps an instance registered.
- ``one_off`` runs a command of ``waypost exec``.
"""
