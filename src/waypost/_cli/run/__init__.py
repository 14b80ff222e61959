"""The options and the output of ``waypost run`` and ``waypost register``.

``command`` and ``register`` turn their arguments into an ``Invocation`` for ``_apps.run``, which
does the work. ``events`` prints the registration, the drain and the deregistration.

Any time that passes before the program starts prolongs every restart, so many imports are lazy.
"""
