"""The cores: consensus on the log of one epoch, in which a committed entry never changes.

``contract`` states what a core and its driver guarantee, and ``solo`` is its smallest
implementation. Read ``raft`` or ``paxos`` alongside the respective paper. Both extend
``replicated``, which passes each input to the current role. ``roles`` runs the elections, and
``leader`` and ``follower`` replicate the entries. All roles share a ``member_state``, with the
``log`` in memory and the ``journal`` of its disk writes. ``repair`` handles a disk that has lost
data.

As in Raft, a follower's ``match`` is the index up to which its log equals the leader's log. A
heartbeat's ``round`` is its number. In Paxos, ``accepted`` is the ballot of the last leader with
which a member synchronized its log.

Four indexes describe a node's progress: ``last`` is the end of its log, ``durable`` is the last
entry on its disk, ``commit`` is the last entry known to be committed, and ``applied`` is the last
entry that its state machine has applied. ``hard`` is the ``HardState``, ``snap`` describes the
latest snapshot, ``seq`` numbers the writes, and an entry's ``chain`` is its header checksum.
"""
