"""The replicated log. It carries opaque bytes, and does not depend on the catalog.

An *epoch* is a section of the log with fixed members and a fixed engine. It ends with a *Seal*, the
entry that describes the next epoch. An epoch is *released* once a quorum of its members has all
earlier entries, after which the members of earlier epochs may shut down. All epochs of one history
share a random id, the *lineage*.

Each member of an epoch runs a *core*, the state machine of Raft, Multi-Paxos, a single node, or an
external log that etcd stores. Any other node is a learner, which copies the committed entries and
never counts toward a quorum. For both protocols, the code uses the words of Paxos: a *ballot* is
Raft's term, and a *promise* is its vote. ``HardState`` has the ballots and flags that must survive
a restart.

``core`` has the cores, and ``epochs.member`` runs one after the other. Neither performs I/O or
reads a clock. The ``driver`` executes their output, and ``storage`` has the files.

A write:

1. ``Member.append`` passes the batch to the leader's core, which appends it (``core.replicated``).
2. The driver writes the entry to the disk, and sends the appends of ``core.leader``.
3. Each ``core.follower`` acknowledges the entry once it is on its disk.
4. When a quorum has it, the leader commits the entry, and the driver applies it on every node.

A failover:

1. A follower's election timer expires, early if the leader's process has exited (``core.roles``).
2. It asks for pre-votes, and then for promises. ``core.raft`` or ``core.paxos`` decides on each
   voter, and ``core.journal`` holds a promise back until it is on disk.
3. With a quorum of promises, it becomes a ``Leader``, and sends each follower what that one lacks.
4. The entries of the old leader are committed or replaced. If that node is still running,
   ``core.pending_proposals`` reports which of the two happened to each of its writes.
"""
