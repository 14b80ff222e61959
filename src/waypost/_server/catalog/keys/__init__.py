"""The commands of the key-value store: ``pairs``, the ``lock_sessions`` and user ``events``.

A key can also be a lock, which a lock session holds. A *lock delay* keeps a key from being locked
again for some time after its lock session has ended.
"""
