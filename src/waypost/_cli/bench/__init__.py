"""The ``waypost bench`` command."""
