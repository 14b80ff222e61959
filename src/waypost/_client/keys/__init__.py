"""Keys, settings and locks, in the client's default namespace.

``Registry.lock`` continues in ``lock``, whose blocks use a ``lock_attempt``.
"""
