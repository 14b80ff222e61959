"""One node of the registry: its writes, sessions, reads, watches and authorization.

``node.Node`` connects the catalog to the engine, which runs its log, and to its ``peers``. The APIs
and the features call ``NodeRegistry`` in ``operations/node_registry.py``. Nothing here imports a
feature.

A registration takes these steps:

1. ``auth/connections.py`` authenticates the client, and ``auth/principals.py`` checks its grants.
2. An HTTP API calls ``operations/registrations.py``, which builds the commands and submits them
   through ``operations/writer.py``. The native API already receives them as commands.
3. ``Node.offer`` puts the write into ``writes/queue.py``, which appends a batch to the log or
   forwards it to the leader.
4. The engine calls ``Node.committed`` on every node. ``writes/replica.py`` applies the entry to the
   catalog, and reports the outcome to the client.
5. ``observers`` invalidates the cached responses, and ``reads/watches.py`` sends the change to the
   watchers. Lookups and watches begin at a view (see ``views``).

A session keeps a client's instances registered. It is attached to one node, and gets a new
``attachment`` number each time, by which reports about an earlier connection are ignored. If its
connection breaks or its lease ends without a sign of life, the session and its instances are
suspect. A session that holds one instance and is renewed by requests instead of a connection is
itself called a lease.

A *barrier* is a request to the log, which completes once this node has applied all entries that
were committed before the request. A node without contact with a quorum is cut off. The
*coordinator* is the node that does the work which only one may do: the leader, or the elected
expirer on the etcd engine.
"""
