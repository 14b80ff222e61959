"""Sync backends, with one module per type of registry, named after its URL scheme."""
