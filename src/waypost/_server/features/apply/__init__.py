"""The registry's part of ``waypost apply``."""
