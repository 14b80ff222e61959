"""Sync backends. Each module supports one type of registry and is named after its URL scheme."""
