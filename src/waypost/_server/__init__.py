"""The registry server, which requires the ``waypost[server]`` extra."""
