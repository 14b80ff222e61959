"""The ``waypost register`` command and its process supervision."""
