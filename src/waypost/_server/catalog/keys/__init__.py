"""The commands of the key-value store: ``pairs``, the ``lock_sessions`` and user ``events``.

A key can also be a lock, which a lock session holds. As in Consul, the key cannot be locked again
until the lock delay after the end of that session.
"""
