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
    pre: bool  # True for a pre-vote, which does not change the voter's state.

    # The ballot that shows how recent the candidate's log is. Raft uses the ballot of the last log
    # entry. Paxos uses the latest ballot that the candidate has accepted.
    accepted: Ballot

    last: Index  # The last index in the candidate's log.
    commit: Index

    # True if the election is part of a leadership transfer. Voters may then grant their vote even
    # though the current leader is still alive.
    force: bool = False


class Promise(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """The response to ``Prepare``."""

    # The requested ballot if the vote was granted, or else the voter's highest promised ballot.
    ballot: Ballot

    pre: bool
    ok: bool
    accepted: Ballot  # The ballot that shows how recent the voter's log is. See `Prepare.accepted`.
    last: Index
    first: Index = 0  # Where `suffix` starts, or 0 if there is no suffix.

    # The encoded entries in the voter's log that follow the candidate's commit index. Only Paxos
    # uses this field, and only if the voter's log is more recent than the candidate's.
    suffix: tuple[bytes, ...] = ()

    # True if the voter could not include its entries in `suffix`, because they have been compacted,
    # are unreadable or are too large (Paxos only).
    withheld: bool = False


class Append(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """A request to append entries after ``prev``. A heartbeat is an append without entries."""

    ballot: Ballot
    prev: Index
    prev_ballot: Ballot  # The ballot of the leader's entry at `prev`.
    frames: tuple[bytes, ...]  # The encoded entries.
    commit: Index

    # The number of the leader's latest heartbeat. Once a quorum has acknowledged it, the leader can
    # serve the reads that arrived before the heartbeat was sent.
    round: int

    # The last index in the leader's log when it was elected (Paxos only). A follower acknowledges
    # no entries until it has replicated the log up to this index.
    base: Index = 0

    # False if the leader cannot reach a quorum. Other members may then start an election.
    connected: bool = True

    # How long before sending this message the leader last confirmed its leadership with a quorum.
    age: Ns = 0

    # The latest `Ack.sent` that the leader received from this follower. The follower uses it and
    # `age` to calculate how stale the local state may be.
    echo: Ns = 0

    # The highest index that this follower has acknowledged in this ballot. A follower that lacks
    # any entry up to this index has lost data.
    acked: Index = 0

    rest: Ns = 0  # How much later than usual the next heartbeat may be sent (see `Settings.rest`).


class Ack(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """The response to ``Append``."""

    ballot: Ballot  # The higher of the `Append`'s ballot and the one that the follower promised.
    ok: bool

    # The highest index up to which the follower's on-disk log matches the leader's log. In Paxos,
    # it is 0 until the follower has all entries up to `Append.base`.
    match: Index

    held: Index  # The highest index up to which the follower's in-memory log matches the leader's.
    round: int  # The latest `Append.round` received, or 0 if this ack must not count for a quorum.

    # The highest index at which the two logs may still match, if the append was rejected. The
    # leader retries with the entries that follow this index.
    hint: Index = 0

    # The ballot of the follower's entry at `hint`. When the leader searches for a common entry, it
    # skips entries with a higher ballot.
    hint_ballot: Ballot = NO_BALLOT

    sent: Ns = 0  # When the follower sent this ack. The leader returns it in `Append.echo`.
    disk: Ns = 0  # How long a write currently takes on the follower's disk.

    # True if the follower is still writing its promise to disk. Such an ack only shows that the
    # follower is reachable, so `match` and `round` are 0.
    promising: bool = False


class Read(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """A follower's request for a read index."""

    ballot: Ballot
    number: int  # The number of this request, which the response repeats.


class ReadAt(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """The response to ``Read``."""

    ballot: Ballot
    number: int
    ok: bool
    index: Index


class Handoff(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    """A request from the leader for the recipient to start an election immediately."""

    ballot: Ballot


class LogHello(msgspec.Struct, frozen=True, array_like=True, tag=8, gc=False):
    """A request for each peer's promised ballot, sent by a member whose disk may have lost data."""

    ballot: Ballot
    nonce: int  # A random number. The sender ignores responses that do not repeat it.


class LogHelloAck(msgspec.Struct, frozen=True, array_like=True, tag=9, gc=False):
    """The response to ``LogHello``.

    ``ballot`` is the highest ballot that the sender has promised. ``leads`` is True if the sender
    is the leader of that ballot.
    """

    ballot: Ballot
    nonce: int
    leads: bool

    # The last index in the leader's log. The recovering member must replicate the log up to this
    # index before it may vote again.
    last: Index


class Repair(msgspec.Struct, frozen=True, array_like=True, tag=10, gc=False):
    """A request for copies of the entries that are damaged on the sender's disk."""

    ballot: Ballot
    indexes: tuple[Index, ...]


class Repaired(msgspec.Struct, frozen=True, array_like=True, tag=11, gc=False):
    """The response to ``Repair``, with copies of the requested entries.

    The receiver verifies each copy against the checksums in its local log.
    """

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
