"""Session leases and liveness."""
