"""Consensus on a single log, in which a committed entry never changes.

Start with ``contract``, ``entry`` (the log format) and ``solo`` (the smallest core that implements
the contract). Then read ``messages``, followed by ``raft`` or ``paxos`` alongside the respective
paper. The two protocols share these modules, from the disk upward: ``log``, ``journal`` (writes and
the durability gate), ``progress``, ``reads``, ``follower``, ``transfer``, ``leader``,
``election_timer``, ``roles`` (elections) and ``replicated`` (the interface). ``repair`` handles
disks that have lost data. This package treats entry payloads as opaque bytes.
"""
