"""Connects a client to the registry.

``channel`` maintains one ``connection`` to a node, and ``failover`` chooses the next address
without I/O. ``write_sender`` and ``request_sender`` send requests, with ``backoff`` for retries.
"""
