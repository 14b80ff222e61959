"""The key-value store and its locks, for all APIs. ``catalog/keys/`` has the stored state.

- ``operations`` writes keys, and runs transactions.
- ``lock_sessions`` opens, renews and closes the sessions of Consul's API.
- ``locks`` serves the locks of native clients.
"""
