"""The contract of every consensus core: its inputs, its output, and what core and driver promise.

A core is a state machine without I/O, like RawNode in etcd-io/raft: methods take inputs, and
``ready`` returns what must be done.  The *durability gate* is inside the core.  A message that
claims something that is not durable yet stays there until ``persisted``, so everything in
``Ready.send`` may be sent at once.  The members of a core never change.  To change members or the
engine, a Seal entry ends the epoch, and a new core continues the log in the next one (compare
Stoppable Paxos, Lamport, Malkhi and Zhou 2008, and the StopSign of OmniPaxos, EuroSys 2023).

The driver promises:

* D1  All inputs come from one task.
* D2  ``now`` never decreases.
* D3  Writes are made in the order of ``seq``.  A ``seq`` is reported only when its write *and all
  before it* are durable.  Recovery returns the state after some whole number of writes, and never
  fewer than were reported.
* D4  A failed write is fatal: an fsync is never retried.
* D5  Entries are applied in the order of their indexes.
* D6  The inbox is emptied before ``tick``, so that a paused node does not start an election while
  heartbeats wait unread.

The core promises:

* G1  *Gate.*  No message leaves before everything that it claims is durable: a vote or promise
  needs ``promised``, an ack needs the entries up to its match.  Appends, heartbeats and commit
  notices claim nothing durable.  A leader counts itself only up to ``durable``.
* G2  *Order within a write.*  Truncate comes before entries, and entries before accepted.  A write
  is one atomic batch on disk; the order is a second safeguard.  ``hard.commit`` alone never asks
  for a sync.
* G3  *Determinism.*  The same ``Boot``, settings, random numbers and inputs give the same Readys,
  byte for byte: no clock, no ``hash``, no iteration over a set.
* G4  *Exactly one answer* for each token of ``propose``, ``seal`` and ``read``.
* G5  ``durable <= last`` and ``snap.index <= applied <= commit <= last``.  The indexes promised,
  commit, applied and seq never decrease.  The commit of a leader may exceed its own ``durable``,
  because a majority of the other members has the entries; but no snapshot is taken above
  ``durable``.
* G6  A follower commits up to the match that was verified in this ballot, never up to its last
  entry.
* G7  An ack names its ballot, durable match and round.  Acks of another ballot do not count.
* G8  *Bounded memory.*  Beyond its limits a core refuses; it does not queue.
* G9  *Seal.*  ``Ready.commit`` never passes the first committed Seal of the core's epoch, whatever
  follows it in the log.  Nothing is proposed after a Seal that the core knows.

``entry`` describes ballots, entries and frames; this module exports their names, too.
"""

from collections.abc import Sequence
from typing import Literal, Protocol

import msgspec

from waypost._consensus.core.entry import (
    KIND_BATCH,
    KIND_NOOP,
    KIND_SEAL,
    NO_BALLOT,
    Ballot,
    Entry,
    Index,
    Nid,
    Ns,
)
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.core.messages import CoreMessage
from waypost.errors import WaypostError

__all__ = [
    "FOREVER",
    "KIND_BATCH",
    "KIND_NOOP",
    "KIND_SEAL",
    "NO_BALLOT",
    "NO_SNAP",
    "Ballot",
    "Boot",
    "Core",
    "Done",
    "Entry",
    "Hard",
    "Index",
    "Message",
    "Nid",
    "Ns",
    "Outcome",
    "Ready",
    "Role",
    "Seq",
    "Snap",
    "Status",
    "Token",
    "Write",
]

Seq = int
"""The number of a write.  A core starts with 1, and there are no gaps."""
Token = int
"""Chosen by the driver; the core answers each one exactly once."""

FOREVER: Ns = (1 << 63) - 1

Message = CoreMessage
"""A message between cores.  The driver transports it and does not look inside."""

Role = Literal["follower", "pre", "candidate", "leader", "learner", "recovering"]
"""The role of a node.  A core is never a learner: nodes without a vote follow without a core."""
Outcome = Literal["committed", "refused", "lost", "unknown"]


class Hard(msgspec.Struct, frozen=True, gc=False):
    """What a node must remember after a restart.  In Raft, ``promised`` is (term, voted for)."""

    promised: Ballot = NO_BALLOT
    accepted: Ballot = NO_BALLOT
    commit: Index = 0
    """At least this much is committed; it may lag behind."""
    suspect: bool = False
    """The disk may have lost promises: the node does not vote until it has caught up again."""


class Snap(msgspec.Struct, frozen=True, gc=False):
    """The identity of a snapshot: that of the last log entry in it.

    ``kind`` and ``chain`` are those of the entry.  So a log that continues from here knows whether
    it is sealed, and what ``prev`` of the next entry must be.
    """

    index: Index
    ballot: Ballot
    kind: int
    chain: int


NO_SNAP = Snap(0, NO_BALLOT, KIND_BATCH, 0)


class Write(msgspec.Struct, frozen=True, gc=False):
    """One step of the ordered stream to the disk.  It survives a crash as a whole or not at all.

    The fields take effect in this order.  ``left`` records that the node has left its epoch for one
    whose log it may not have completely.  ``truncate`` drops the log from that index on, and
    ``entries`` continue it without a gap.  ``snap`` records that a snapshot is durable; if the log
    does not reach that far, it continues after the snapshot.  (A core that installs a snapshot over
    a conflicting log truncates in the same write.)  ``epoch`` starts an epoch.  ``hard`` comes
    last.  A damaged entry is repaired by writing the log again from there.  Cores do not use
    ``left`` and ``epoch``; these are for the handover between cores (``waypost.epochs``).
    """

    seq: Seq
    hard: Hard | None = None
    truncate: Index | None = None
    entries: tuple[Entry, ...] = ()
    snap: Snap | None = None
    sync: bool = True
    left: Epoch | None = None
    epoch: Epoch | None = None


class Boot(msgspec.Struct, frozen=True, gc=False):
    """What a node finds on its disk: all that it may have told others, or what is missing."""

    hard: Hard = Hard()
    snap: Snap = NO_SNAP
    entries: tuple[Entry, ...] = ()
    """The log after ``snap``, without a gap."""
    faulty: tuple[Index, ...] = ()
    """Entries that were durable here and are unreadable now.  They must be fetched from a peer."""
    epoch: Epoch | None = None
    """The newest epoch that was started here; None if there was none or if it is unreadable."""
    left: Epoch | None = None
    """An epoch newer than ``epoch`` that this node knows but has not started."""

    @property
    def suspect(self) -> bool:
        """Whether acknowledged writes or promises may be missing."""
        return self.hard.suspect


class Status(msgspec.Struct, frozen=True, gc=False):
    """The role and the progress of a core."""

    role: Role
    ballot: Ballot
    leader: Nid
    last: Index
    durable: Index
    commit: Index
    sealed: Index
    """The index of the Seal that ended this epoch, once it is committed; 0 before."""
    fresh: Ns = FOREVER
    """The state here is at least as new as what was committed at this time of ``now``'s clock.  For
    a leader, the time when the newest round that a quorum confirmed was sent; 0 if there was none
    yet."""
    matches: tuple[tuple[Nid, Index], ...] = ()
    """For a leader: the index up to which each other member is known to have the log durably."""


class Done(msgspec.Struct, frozen=True, gc=False):
    """The only answer to a token of ``propose`` or ``seal``.

    * committed: the entry is at ``index``.
    * refused: it is certainly not in the log.  ``hint`` is the node to ask instead: this node
      itself means later, and 0 that none is known.
    * lost: another entry took its place.
    * unknown: it may still be committed; deduplication by session decides what a retry does.
    """

    token: Token
    what: Outcome
    index: Index = 0
    hint: Nid = 0
    why: WaypostError | None = None
    """Of a refusal, where there is more to say than that."""


class Ready(msgspec.Struct, frozen=True, gc=False):
    """What the driver must do now."""

    commit: Index
    """Apply the entries after the last applied one up to here, then call ``applied``."""
    send: tuple[tuple[Nid, Message], ...] = ()
    """May be sent at once, in any order, more than once, or never."""
    write: Write | None = None
    """Give it to the disk, and call ``persisted`` when it is durable."""
    done: tuple[Done, ...] = ()
    reads: tuple[tuple[Token, Index], ...] = ()
    """Serve each read as soon as its index is applied."""
    reads_failed: tuple[Token, ...] = ()
    send_snapshot: tuple[tuple[Nid, Index], ...] = ()
    """Send these snapshots outside of the core, then call ``snapshot_sent``."""
    restore: Snap | None = None
    """Replace the state machine by this staged snapshot before anything is applied."""
    status: Status | None = None
    """Set when the role, ballot, leader or Seal has changed.  Indexes change without notice."""


class Core(Protocol):
    """A consensus core, without a clock, I/O, waiting, or randomness of its own."""

    @property
    def deadline(self) -> Ns:
        """The latest time at which to call ``tick``; ``FOREVER`` if time does not matter."""
        ...

    @property
    def status(self) -> Status:
        """The present role and progress."""
        ...

    def tick(self, now: Ns) -> None:
        """Do what is due by now."""
        ...

    def receive(self, now: Ns, src: Nid, message: Message) -> None:
        """Handle a message from a peer."""
        ...

    def propose(self, now: Ns, payload: bytes, token: Token) -> None:
        """Append a batch of commands.  The answer is a ``Done``."""
        ...

    def seal(self, now: Ns, payload: bytes, token: Token) -> None:
        """Append the Seal that ends this epoch.  The answer is a ``Done``."""
        ...

    def read(self, now: Ns, token: Token) -> None:
        """Ask for the index at which linearizable reads may be served.  Many may share a token."""
        ...

    def transfer(self, now: Ns, to: Nid) -> None:
        """Transfer the leadership, if this node leads; ``Status`` shows the result."""
        ...

    def peer_ended(self, now: Ns, nid: Nid) -> None:
        """The process of ``nid`` has probably ended, because nothing listens at its address."""
        ...

    def persisted(self, now: Ns, seq: Seq) -> None:
        """Every write up to ``seq`` is durable."""
        ...

    def applied(self, now: Ns, index: Index) -> None:
        """The state machine has applied everything up to ``index``."""
        ...

    def entries(self, first: Index, last: Index) -> Sequence[Entry]:
        """Return the entries from ``first`` to ``last``, both included, unless compacted."""
        ...

    def snap(self, index: Index) -> Snap:
        """Return the identity of a snapshot of the state right after ``index`` was applied."""
        ...

    def compact(self, snap: Snap) -> None:
        """Drop the log up to a snapshot that is verified and durable."""
        ...

    def snapshot_staged(self, now: Ns, src: Nid, snap: Snap) -> None:
        """Use a snapshot from a peer that is complete, verified and durable here."""
        ...

    def snapshot_sent(self, now: Ns, to: Nid, index: Index, ok: bool) -> None:
        """Note how a transfer that ``Ready.send_snapshot`` asked for has ended."""
        ...

    def set_disk_space(self, ok: bool) -> None:
        """Say whether the disk has room.  Without room, only proposals are refused."""
        ...

    def ready(self) -> Ready | None:
        """Return what to do now; None if there is nothing."""

        ...
