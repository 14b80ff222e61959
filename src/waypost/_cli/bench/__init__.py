"""The ``waypost bench`` command and its load generators."""
