"""The log on an etcd that the user runs already.

Reading order: ``layout`` (the keys, and what makes the order), ``etcd_log`` (append, watch,
barrier), ``log_setup`` and ``log_reader`` (who makes the layout, and what a node reads at its
start), ``etcd_snapshots``, ``node_leases`` and ``expirer`` (who lives, and who expires the sessions
of lost nodes), ``external_log`` (what brings all of it to a node).  Below them: ``etcd_client``
(connections and failover), ``rpc`` and ``protobuf`` (bytes).
"""
