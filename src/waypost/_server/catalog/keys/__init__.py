"""The commands of the key-value store: ``pairs``, the ``lock_sessions`` and user ``events``.

A key can also be a lock, which a lock session holds. As in Consul, a lock delay keeps the key from
being locked again right after that session has ended.

A *native* lock is one of Waypost's own client. Its session names its key, and waits in that
key's queue. ``design/locks.md`` has its rules.
"""
