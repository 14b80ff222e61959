"""The basic operations, which every API and feature calls through ``node_registry.NodeRegistry``.

An operation checks the permissions of ``PRINCIPAL``, builds its commands, and awaits their outcomes
from ``writer``. The native API instead encodes its own writes, and offers them to the node in bulk.
"""
