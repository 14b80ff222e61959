"""The ``waypost register`` command."""
