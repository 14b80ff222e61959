"""The ``waypost`` command-line interface."""
