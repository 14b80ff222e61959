"""Find the sessions whose clients have died, and remove their instances.

``liveness`` runs these steps at the node's ticks, and writes their commands to the log:

1. Each node pings the sessions that are attached to it, and reports one as suspect if its
   connection breaks or its lease ends (``leases``). If the node itself fails, the leader reports
   its remaining sessions (``lost_nodes``). Their instances are then suspect too.
2. If the provider's port is closed, the node ends the session (``port_evidence``).
3. Otherwise, the leader evicts the instances when the table in ``catalog/eviction.py`` says so
   (``sweeper``).
"""
