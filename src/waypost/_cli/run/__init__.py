"""The ``waypost register`` and ``waypost run`` commands, and process supervision."""
