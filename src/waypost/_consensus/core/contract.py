"""The interface between a consensus core and its driver, and the guarantees of both.

A core is a state machine without I/O, like RawNode in etcd-io/raft. Its methods accept inputs, and
``ready`` returns the work for the driver. The core itself holds back any message that depends on an
unfinished write until ``persisted`` is called. The driver may therefore send everything in
``Ready.send`` immediately.

The driver guarantees:

* D1: All inputs come from one task.
* D2: ``now`` never decreases.
* D3: Writes are performed in ``seq`` order. A ``seq`` is reported only when that write *and all
  earlier writes* are durable. Recovery returns the state after a whole number of writes, including
  at least every reported write.
* D4: A failed write is fatal. An fsync is never retried.
* D5: Entries are applied in index order.
* D6: The inbox is drained before ``tick``, so that a paused node does not start an election while
  it has unread heartbeats.

The core guarantees:

* G1: *Durability.* No message is sent until the state that it reports is durable. A vote or promise
  waits for ``promised``, and an ack waits for the entries up to its match index. Appends,
  heartbeats and commit notices report no durable state. A leader counts its own log only up to
  ``durable``.
* G2: *Order within a write.* Truncation precedes the entries, and the entries precede the accepted
  ballot. A write is one atomic batch on disk, so this order is only a second safeguard. A change to
  ``hard.commit`` alone never requires a sync.
* G3: *Determinism.* The same ``Boot``, settings, random numbers and inputs produce byte-identical
  output. A core never reads a clock, calls ``hash`` or iterates over a set.
* G4: *One result.* Exactly one result is returned for each call to ``propose``, ``seal`` and
  ``read``.
* G5: ``durable <= last`` and ``snap.index <= applied <= commit <= last``. The values promised,
  commit, applied and seq never decrease. A leader's commit index may exceed its own ``durable`` if
  the other members form a quorum, but no snapshot is taken above ``durable``.
* G6: A follower commits only up to the index that was verified in the current ballot, which may be
  below its last entry.
* G7: An ack carries its ballot, durable match index and round. Acks from other ballots are not
  counted.
* G8: *Bounded memory.* A core rejects requests beyond its limits instead of queuing them.
* G9: *Seal.* ``Ready.commit`` never passes the first committed Seal of the core's epoch, even if
  more entries follow. Nothing is proposed once the core's log contains a Seal.

Ballots, entries and frames are defined in ``entry`` and re-exported here.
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
    "NO_SNAPSHOT",
    "Ballot",
    "Boot",
    "Core",
    "Done",
    "Entry",
    "HardState",
    "Index",
    "Message",
    "Nid",
    "Ns",
    "Outcome",
    "Ready",
    "RequestId",
    "Role",
    "Seq",
    "SnapshotMeta",
    "Status",
    "Write",
]

Seq = int  # The sequence number of a write. Each core counts from 1, without gaps.

# A request id chosen by the driver. The core returns exactly one result for each id.
RequestId = int

# A value above every real time and log index, which stands for "never" or "none".
FOREVER: Ns = (1 << 63) - 1

# A message from one consensus core to another. The driver treats the message as opaque.
Message = CoreMessage

# The role of a node. `pre` means that the node is running a pre-vote. A core never reports
# `learner`, because non-voting nodes do not run a core.
Role = Literal["follower", "pre", "candidate", "leader", "learner", "recovering"]

# How a proposal has ended. `Done` explains the values.
Outcome = Literal["committed", "refused", "lost", "unknown"]


class HardState(msgspec.Struct, frozen=True, gc=False):
    """The state that must survive a restart. In Raft, ``promised`` is (currentTerm, votedFor)."""

    # The highest ballot that this node has voted for or followed. It rejects lower ballots.
    promised: Ballot = NO_BALLOT

    # The latest ballot with whose leader the log has been synchronized (Paxos only).
    accepted: Ballot = NO_BALLOT

    commit: Index = 0  # A lower bound on the commit index.

    # True if the disk may have lost votes or acknowledged entries. While this flag is set, the node
    # does not vote. The flag is cleared once the node has caught up with the leader.
    suspect: bool = False


class SnapshotMeta(msgspec.Struct, frozen=True, gc=False):
    """Snapshot metadata, copied from the last log entry that the snapshot covers.

    A log that continues from the snapshot uses ``kind`` to detect whether that entry ended the
    epoch. It stores ``chain``, the entry's header checksum, in the ``prev`` field of its next
    entry.
    """

    index: Index
    ballot: Ballot
    kind: int
    chain: int


# The snapshot of a node that has none, so that its log starts at index 1.
NO_SNAPSHOT = SnapshotMeta(index=0, ballot=NO_BALLOT, kind=KIND_BATCH, chain=0)


class Write(msgspec.Struct, frozen=True, gc=False):
    """One atomic write in the ordered stream of disk writes.

    The fields take effect in this order:

    1. ``left`` records that the node has left its epoch for a newer epoch, whose log may still be
       incomplete on this node.
    2. ``truncate`` removes the entries from that index onward.
    3. ``entries`` are appended, without a gap.
    4. ``snap`` records a durable snapshot. If the log ends before the snapshot, it restarts after
       the snapshot. A core that installs a snapshot over a conflicting log truncates in the same
       write.
    5. ``epoch`` starts an epoch.
    6. ``hard`` replaces the hard state.

    A damaged entry is repaired by rewriting the log from that entry. Only the handover between
    cores (the ``epochs`` package) sets ``left`` and ``epoch``.
    """

    seq: Seq
    hard: HardState | None = None
    truncate: Index | None = None
    entries: tuple[Entry, ...] = ()
    snap: SnapshotMeta | None = None
    sync: bool = True
    left: Epoch | None = None  # The newer epoch, for which the node has left its current one.
    epoch: Epoch | None = None


class Boot(msgspec.Struct, frozen=True, gc=False):
    """The state recovered from disk at startup, including the indexes of damaged entries."""

    hard: HardState = HardState()
    snap: SnapshotMeta = NO_SNAPSHOT
    entries: tuple[Entry, ...] = ()  # The contiguous log entries after `snap`.

    # The indexes of entries that were written to disk but can no longer be read. These entries must
    # be fetched again from a peer.
    faulty: tuple[Index, ...] = ()

    # The latest epoch started on this node, or None if its record is unreadable or missing.
    epoch: Epoch | None = None

    left: Epoch | None = None  # A later epoch that this node knows of, but has not started yet.

    @property
    def newest_epoch(self) -> Epoch | None:
        """The newest epoch that this node knows of, even if it has not started that epoch."""
        return self.left or self.epoch

    @property
    def suspect(self) -> bool:
        """True if acknowledged writes or promises may have been lost."""
        return self.hard.suspect


class Status(msgspec.Struct, frozen=True, gc=False):
    """A core's role and log progress."""

    role: Role
    ballot: Ballot
    leader: Nid  # 0 if no leader is known.
    last: Index
    durable: Index
    commit: Index

    # The index of the committed Seal entry that ended this epoch, or 0 if the epoch is still open.
    sealed: Index

    # The latest time at which the local state was known to be up to date, on the clock of the `now`
    # arguments. On a leader, this is the send time of the latest heartbeat that a quorum has
    # acknowledged, or 0 if there is none yet.
    fresh: Ns = FOREVER

    # The highest index that each other member is known to have on disk. Only a leader sets this.
    matches: tuple[tuple[Nid, Index], ...] = ()


class Done(msgspec.Struct, frozen=True, gc=False):
    """The result of a ``propose`` or ``seal`` call.

    * committed: The entry is at ``index``.
    * refused: The entry is definitely not in the log. ``hint`` is the node to retry on. It is this
      node if the caller should retry later, or 0 if no leader is known.
    * lost: A different entry was committed at the same index.
    * unknown: The entry may still be committed. Session deduplication makes a retry safe.
    """

    request_id: RequestId
    what: Outcome
    index: Index = 0
    hint: Nid = 0
    why: WaypostError | None = None  # The reason for a rejection, if there is a specific one.


class Ready(msgspec.Struct, frozen=True, gc=False):
    """The work that the driver must perform next."""

    # The commit index. The driver applies the entries up to this index and then calls `applied`.
    commit: Index

    # The (recipient, message) pairs that the driver may send immediately. The protocol tolerates
    # messages being reordered, duplicated or dropped.
    send: tuple[tuple[Nid, Message], ...] = ()

    # A write to submit to the disk. The driver calls `persisted` once the write is durable.
    write: Write | None = None

    done: tuple[Done, ...] = ()

    # The confirmed reads, as (request id, log index) pairs. The driver may serve a read once the
    # state machine has applied the entries up to that index.
    reads: tuple[tuple[RequestId, Index], ...] = ()

    reads_failed: tuple[RequestId, ...] = ()  # The reads that this core could not confirm.

    # Snapshots to send out of band. The driver calls `snapshot_sent` after each transfer.
    send_snapshot: tuple[tuple[Nid, Index], ...] = ()

    # A received snapshot that the driver must load before it applies any more entries.
    restore: SnapshotMeta | None = None

    # The new status if the role, ballot or leader has changed or the epoch has ended. None if it is
    # unchanged, or only the log indexes have advanced.
    status: Status | None = None


class Core(Protocol):
    """A consensus core. It never reads a clock, performs I/O, blocks or generates randomness."""

    @property
    def deadline(self) -> Ns:
        """The latest time at which to call ``tick``, or ``FOREVER`` if no timer is pending."""
        ...

    @property
    def status(self) -> Status:
        """The current role and log progress."""
        ...

    def tick(self, now: Ns) -> None:
        """Run the timers that have expired by ``now``."""
        ...

    def receive(self, now: Ns, src: Nid, message: Message) -> None:
        """Handle a message from a peer."""
        ...

    def propose(self, now: Ns, payload: bytes, request_id: RequestId) -> None:
        """Propose a batch of commands. The result is reported in ``Ready.done``."""
        ...

    def seal(self, now: Ns, payload: bytes, request_id: RequestId) -> None:
        """Propose the Seal entry that ends this epoch. The result is reported in ``Ready.done``."""
        ...

    def read(self, now: Ns, request_id: RequestId) -> None:
        """Request the log index at which a linearizable read can be served.

        The driver may use one request for several client reads.
        """
        ...

    def transfer(self, now: Ns, to: Nid) -> None:
        """Transfer leadership to node ``to``, if this node is the leader.

        If the transfer succeeds, ``status`` reports the new leader.
        """
        ...

    def peer_ended(self, now: Ns, nid: Nid) -> None:
        """Report that node ``nid`` has probably exited, because its address refuses connections."""
        ...

    def persisted(self, now: Ns, seq: Seq) -> None:
        """Report that all writes up to ``seq`` are durable."""
        ...

    def applied(self, now: Ns, index: Index) -> None:
        """Report that the state machine has applied all entries up to ``index``."""
        ...

    def entries(self, first: Index, last: Index) -> Sequence[Entry]:
        """Return the entries from ``first`` to ``last``, inclusive.

        The range must not include entries that have been removed by compaction.
        """
        ...

    def snap(self, index: Index) -> SnapshotMeta:
        """Return the metadata for a snapshot taken right after ``index`` was applied."""
        ...

    def compact(self, snap: SnapshotMeta) -> None:
        """Discard the entries covered by a verified, durable snapshot."""
        ...

    def snapshot_staged(self, now: Ns, src: Nid, snap: SnapshotMeta) -> None:
        """Install a peer's snapshot that has been fully received, verified and made durable."""
        ...

    def snapshot_sent(self, now: Ns, to: Nid, index: Index, ok: bool) -> None:
        """Report the result of a transfer requested by ``Ready.send_snapshot``."""
        ...

    def set_disk_space(self, ok: bool, *, has_reserve: bool = False) -> None:
        """Report whether the disk has free space.

        The core rejects proposals while the disk is full, unless ``has_reserve`` states that they
        fit in space that the log has already allocated.
        """
        ...

    def ready(self) -> Ready | None:
        """Return the pending work for the driver, or None if there is none."""
        ...
