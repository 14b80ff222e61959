"""The ``waypost register`` and ``waypost run`` commands."""
