"""Session leases and liveness.

A session belongs to one node at a time, which decides whether its client is alive (``leases``). If
that node fails, the leader reports its remaining sessions as silent (``lost_nodes``).
``owned_session`` has the state of one session, and ``lease_schedule`` the times of the checks.
``reconciler`` makes the tracked sessions match the catalog.

Detectors only report silence. The table in ``catalog/eviction.py`` decides when a silent instance
is evicted, and the leader applies it (``sweeper``, ``address_reuse``). ``port_evidence`` decides
when a refused connection proves that a provider is dead. ``liveness`` connects these parts to the
log, and also runs ``token_expiry`` and ``redirects``.
"""
