"""Stores the replicated log in an existing etcd cluster (see ``design/etcd-keys.md``).

``epoch_connection`` joins an epoch that uses etcd: ``log_setup`` opens or creates its keys
(``layout``), and ``log_reader`` reads what the node lacks.

A write goes from the engine's ``ExternalCore`` through ``epoch_connection`` to ``log``, whose
``writer`` appends it in one transaction. The watch in ``log`` delivers it to every node, including
its author, and only then does the core count it as committed.

There is no leader to fail. Each node holds an etcd lease (``node_leases``), and one of them, the
*expirer*, expires the sessions of lost nodes and writes the snapshots.

``root`` is the etcd prefix of a registry. etcd counts all writes in its revision, and the writes to
one key in that key's version. Each entry writes the epoch's ``head`` key once, so the version of
that key is the position in the log. Version 1 is the empty log.
"""
