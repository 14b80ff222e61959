"""The ``waypost serve`` command and its options."""
