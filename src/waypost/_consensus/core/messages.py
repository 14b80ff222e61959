"""The messages that the members of an epoch exchange, in both Raft and Multi-Paxos.

    Message      Raft (Ongaro and Ousterhout 2014)    Multi-Paxos (Lamport 2001; Sequence Paxos)
    Prepare      RequestVote, PreVote                 prepare (1a), for all uncommitted slots
    Promise      RequestVote response                 promise (1b), with the accepted entries
    Append       AppendEntries, heartbeat             accept (2a), decide
    Ack          AppendEntries response               accepted (2b)
    Read/ReadAt  follower ReadIndex                   same as Raft
    Handoff      TimeoutNow                           same as Raft

``LogHello`` and ``Repair`` are sent by nodes whose disks have lost data (see ``repair``). Snapshots
are transferred outside the cores, and the receiver confirms a snapshot with its next ``Ack``.

Messages are encoded as positional MessagePack with integer tags, so new fields must be appended.
Every message's ballot contains its epoch, and a core only receives messages for its own epoch.
"""

import msgspec

from waypost._consensus.core.entry import NO_BALLOT, Ballot, Index, Ns


class Prepare(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """A request for a vote (Raft) or a promise (Paxos) in ``ballot``."""

    ballot: Ballot
    pre: bool
    """True for a pre-vote, which does not change the voter's state."""
    accepted: Ballot
    """The ballot used to compare the candidate's log with the voter's log.

    In Raft, this is the ballot of the last entry. In Paxos, it is the ballot in which the log was
    last accepted.
    """
    last: Index
    commit: Index
    force: bool = False
    """True during a leadership transfer. Voters then grant the vote even if the leader is alive."""


class Promise(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """The response to ``Prepare``."""

    ballot: Ballot
    """The requested ballot if ``ok``, otherwise the highest ballot that the voter has promised."""
    pre: bool
    ok: bool
    accepted: Ballot
    """The ballot that shows how recent the voter's log is. See ``Prepare.accepted``."""
    last: Index
    first: Index = 0
    """The index at which ``suffix`` starts, or 0 if there is no suffix."""
    suffix: tuple[bytes, ...] = ()
    """The voter's entries after the candidate's commit index, as encoded frames.

    Only Paxos uses this field, and only if the voter's log is more recent than the candidate's.
    """
    withheld: bool = False
    """True if ``suffix`` was omitted because it is compacted, unreadable or too long (Paxos only).
    """


class Append(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """A request to append entries after ``prev``. A heartbeat is an append without entries."""

    ballot: Ballot
    prev: Index
    prev_ballot: Ballot
    frames: tuple[bytes, ...]
    commit: Index
    round: int
    """The sequence number of the leader's latest heartbeat.

    Once a quorum has acknowledged this number, the leader can serve the reads that arrived before
    the heartbeat was sent.
    """
    base: Index = 0
    """The last index of the leader's log at the time of its election (Paxos only).

    A follower acknowledges no entries until its log matches up to this index.
    """
    connected: bool = True
    """False if the leader has lost its quorum, which allows other members to start an election."""
    age: Ns = 0
    """The time since a quorum last confirmed the leader, measured when this message was sent."""
    echo: Ns = 0
    """The latest ``Ack.sent`` timestamp that the leader received from this follower.

    The follower combines it with ``age`` to calculate how stale its state may be.
    """


class Ack(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """The response to ``Append``."""

    ballot: Ballot
    """The ballot of the ``Append`` message, or the sender's own ballot if that is higher."""
    ok: bool
    match: Index
    """The index up to which the sender's log is durable and matches the leader's log.

    In Paxos, it is 0 until the sender has all entries up to ``Append.base``.
    """
    held: Index
    """The index up to which the sender's log matches the leader's log, whether durable or not."""
    round: int
    """The latest ``Append.round`` received, or 0 if this ack must not count toward a quorum."""
    hint: Index = 0
    """In a rejection, the highest index at which the logs may match. The leader retries after it.
    """
    hint_ballot: Ballot = NO_BALLOT
    """The ballot of the entry at ``hint``. The leader skips its own entries with later ballots."""
    sent: Ns = 0
    """The sender's timestamp. The leader echoes it back without interpreting it."""


class Read(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """A follower's request for a read index."""

    ballot: Ballot
    number: int


class ReadAt(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """The response to ``Read``."""

    ballot: Ballot
    number: int
    ok: bool
    index: Index


class Handoff(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    """A request from the leader to start an election immediately."""

    ballot: Ballot


class LogHello(msgspec.Struct, frozen=True, array_like=True, tag=8, gc=False):
    """A request for each peer's promised ballot, sent by a member whose disk may have lost data."""

    ballot: Ballot
    nonce: int


class LogHelloAck(msgspec.Struct, frozen=True, array_like=True, tag=9, gc=False):
    """The response to ``LogHello``.

    ``ballot`` is the highest ballot that the sender has promised. ``leads`` is True if the sender
    is the leader of that ballot.
    """

    ballot: Ballot
    nonce: int
    leads: bool
    last: Index
    """The leader's last log index, which the recovering member must reach before it votes again."""


class Repair(msgspec.Struct, frozen=True, array_like=True, tag=10, gc=False):
    """A request for copies of the entries that are damaged on the sender's disk."""

    ballot: Ballot
    indexes: tuple[Index, ...]


class Repaired(msgspec.Struct, frozen=True, array_like=True, tag=11, gc=False):
    """The response to ``Repair``. The receiver verifies the frames against its own headers."""

    ballot: Ballot
    frames: tuple[bytes, ...]


CoreMessage = (
    Prepare
    | Promise
    | Append
    | Ack
    | Read
    | ReadAt
    | Handoff
    | LogHello
    | LogHelloAck
    | Repair
    | Repaired
)
