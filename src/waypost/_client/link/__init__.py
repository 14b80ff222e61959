"""Connects a client to the registry.

``channel`` maintains one ``connection`` to a node, in a task that ``channel_signals`` interrupts.
``failover`` chooses the next address without I/O, and ``liveness`` detects a node that hangs.
``node_search``, ``hand_over`` and ``spread`` move a connected client to another node, and
``token_warning`` announces the expiry of its token. ``remembered_members`` keeps the nodes'
addresses across restarts, and ``own_node`` refreshes them before a deployed program starts.

``write_sender`` and ``request_sender`` send requests, with ``backoff`` for retries.
``cached_lookups`` shortens the wait of a lookup that can use the cache.
"""
