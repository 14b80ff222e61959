"""Sync backends. Each supports one type of registry, in a module named after its URL scheme."""
