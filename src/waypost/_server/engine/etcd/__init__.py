"""Storage of the replicated log in an existing etcd cluster.

Suggested reading order:

- ``layout`` defines the keys and the order of entries.
- ``log`` and ``writer`` append entries, watch for new ones and implement read barriers.
- ``registry_setup`` and ``log_setup`` create the keys, and ``log_reader`` reads the log at startup.
- ``snapshots`` compacts the log.
- ``node_leases`` tracks live nodes, and ``expirer`` expires the sessions of lost nodes.
- ``epoch_connection`` connects all of these to a node's engine for one epoch.
- ``external_log`` creates that connection for each epoch, and ``on_demand`` loads it.
"""
