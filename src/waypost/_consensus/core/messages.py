"""The messages between the members of an epoch, the same for Raft and Multi-Paxos.

    here         Raft (Ongaro and Ousterhout 2014)    Multi-Paxos (Lamport 2001; Sequence Paxos)
    Prepare      RequestVote, PreVote                 prepare (1a), for all slots above the commit
    Promise      the vote                             promise (1b), with what was accepted
    Append       AppendEntries, heartbeat             accept (2a), decide
    Ack          its reply                            accepted (2b)
    Read/ReadAt  ReadIndex of a follower              the same
    Handoff      TimeoutNow                           the same
    LogHello     from a node with a suspect disk, which must learn what it forgot before it votes
    Repair       a request for damaged entries

Snapshots are sent outside of the cores; the receiver reports one with its next ``Ack``.

The format is positional MessagePack with integer tags, and fields are only ever appended.  The
ballot of a message contains its epoch, and ``waypost.epochs`` passes a core only messages of its
own epoch.
"""

import msgspec

from waypost._consensus.core.entry import NO_BALLOT, Ballot, Index, Ns


class Prepare(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """Asks for a vote (Raft) or a promise (Paxos) in ``ballot``."""

    ballot: Ballot
    pre: bool
    """Only ask whether it would be given.  Nothing is promised or changed."""
    accepted: Ballot
    """The ballot in which the log was last synchronised; in Raft, that of its last entry."""
    last: Index
    commit: Index
    force: bool = False
    """The leader has handed over: vote even if that leader was heard from just now."""


class Promise(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """The answer to ``Prepare``."""

    ballot: Ballot
    """The requested ballot if ``ok``; otherwise the highest one that the voter has promised."""
    pre: bool
    ok: bool
    accepted: Ballot
    """As in ``Prepare``, for the voter's log."""
    last: Index
    first: Index = 0
    """The index where ``suffix`` begins; 0 if there is none."""
    suffix: tuple[bytes, ...] = ()
    """Paxos: frames above the candidate's commit, if this log is better than the candidate's."""
    withheld: bool = False
    """Paxos: the suffix is missing, because it is compacted, unreadable or too long."""


class Append(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """Entries after ``prev``; a heartbeat has none."""

    ballot: Ballot
    prev: Index
    prev_ballot: Ballot
    frames: tuple[bytes, ...]
    commit: Index
    round: int
    """Grows with each heartbeat of a ballot.  An ack of a round confirms all earlier reads."""
    base: Index = 0
    """Paxos: the end of the log that the leader took over; a log is synchronised only beyond it."""
    connected: bool = True
    """If False, the leader hears no quorum, and a member that does may start an election."""
    age: Ns = 0
    """How long ago, when this was sent, a quorum had last confirmed the leader."""
    echo: Ns = 0
    """The receiver's newest ``Ack.sent``: its state will be no older than that."""


class Ack(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """The answer to ``Append``."""

    ballot: Ballot
    """That of the append if ``ok``; otherwise the highest promised one, or its own with a hint."""
    ok: bool
    match: Index
    """Everything up to here is durable at the sender and equals the leader's log.  In Paxos, 0
    while its log is not synchronised in this ballot."""
    held: Index
    """Everything up to here equals the leader's log, durable or not."""
    round: int
    """The round of the newest append; 0 if the sender confirms no leadership."""
    hint: Index = 0
    """If not ``ok``: the logs may be equal up to here, so try the entry after it."""
    hint_ballot: Ballot = NO_BALLOT
    """The ballot of the entry at ``hint``: the leader skips its entries of later ballots."""
    sent: Ns = 0
    """The sender's clock.  The leader repeats it, and only the sender interprets it."""


class Read(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """A follower asks the leader for a read index."""

    ballot: Ballot
    number: int


class ReadAt(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """The answer to ``Read``."""

    ballot: Ballot
    number: int
    ok: bool
    index: Index


class Handoff(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    """The leader asks the receiver to start an election at once."""

    ballot: Ballot


class LogHello(msgspec.Struct, frozen=True, array_like=True, tag=8, gc=False):
    """A member with a suspect disk asks every other one what it may have promised."""

    ballot: Ballot
    nonce: int


class LogHelloAck(msgspec.Struct, frozen=True, array_like=True, tag=9, gc=False):
    """The answer: the highest ballot promised here, or its own if the sender leads."""

    ballot: Ballot
    nonce: int
    leads: bool
    last: Index
    """For a leader: what the other member must have, committed, before it votes again."""


class Repair(msgspec.Struct, frozen=True, array_like=True, tag=10, gc=False):
    """Asks for entries that are damaged at the sender, by index."""

    ballot: Ballot
    indexes: tuple[Index, ...]


class Repaired(msgspec.Struct, frozen=True, array_like=True, tag=11, gc=False):
    """The requested frames.  The receiver compares them with the headers that it still has."""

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
