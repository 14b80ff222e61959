"""Makes nodes a cluster: startup, membership, the links between nodes, backups and recovery.

``startup`` opens a node. It reads the ``data_directory``, has a new node find its cluster through
``bootstrap``, and creates the engine and the node's ``Cluster`` (``peer_nodes``). From then on,
``Cluster`` passes each frame from a peer to the object that handles it.

When the leader's process dies:

1. The transport reports the closed connection to ``Cluster``. ``peer_link_lost`` fails or retries
   the writes that were forwarded to the leader, and ``peer_exited`` tells the engine.
2. The members elect a leader (see ``waypost._consensus``), with messages that pass through
   ``log_replication``. If the machine has only fallen silent, the election timeout starts this.
3. ``peer_health`` reports the missing member as a problem, and ``member_search`` looks for it.
4. When the member returns, it gets the entries that it lacks, or else a ``snapshot_transfer``.
   ``client_counts`` moves clients back to it.

Before a planned shutdown, ``leadership`` hands over first. ``membership`` changes the members.

On the etcd engine, a node may be diskless, without a data directory. In the handshake, a node sends
a hello with its id (``nid``), name and address. ``Peers.present`` has the hellos of the connected
peers, and ``src`` is the id of the peer that sent a message. A cluster also notifies the address of
a missing member that it expects the member there (see ``second_registry``).
"""
