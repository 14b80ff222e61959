"""Consensus: agreement on one log, in which an entry never changes once it is committed.

Read ``core`` first (the contract), then ``entry`` (what the log consists of) and ``solo`` (the
smallest core that fulfils the contract).  Then read ``messages``, and ``raft`` or ``paxos`` beside
their papers.  What both share is, from the disk upwards: ``log``, ``journal`` (the writes and the
durability gate), ``progress``, ``reads``, ``follower``, ``leader``, ``roles`` (elections) and
``replicated`` (the interface), and ``repair`` for disks that have lost data.  The payload of an
entry is opaque here.
"""
