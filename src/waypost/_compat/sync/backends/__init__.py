"""Sync backends. Each supports one type of registry, in a module named after its URL scheme.

``etcd_layouts`` has the formats of the etcd backend's keys and values.
"""
