"""The ``waypost serve`` command."""
