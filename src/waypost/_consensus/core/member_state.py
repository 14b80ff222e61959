"""State shared by all roles of a member, including its log, journal and pending output.

An entry that is damaged on disk goes through these stages:

1. It is listed in ``log.faulty``, and the lowest such index is ``log.first_fault``.
2. A copy from a peer repairs it in memory. The lowest such index is ``first_unwritten_repair``.
3. Once no entry is faulty, ``write_repairs`` has the journal write the repaired entries again.

Both of these indexes are ``FOREVER``, which is above every real index, if there is no such entry.

``snap.index <= applied <= visible <= commit <= log.last`` always holds.
"""

from collections.abc import Callable, Iterable

from waypost._consensus.core.contract import (
    FOREVER,
    Boot,
    HardState,
    Message,
    RequestId,
    SnapshotMeta,
)
from waypost._consensus.core.election_timeout import ElectionTimeout
from waypost._consensus.core.entry import Ballot, Index, Nid, Ns
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.core.journal import Journal
from waypost._consensus.core.log import Log
from waypost._consensus.core.pending_proposals import PendingProposals
from waypost._consensus.core.reads import Freshness
from waypost._consensus.core.settings import Settings


def majority(members: int) -> int:
    return members // 2 + 1


def reached(values: Iterable[int], quorum: int) -> int:
    """Return the highest number that at least ``quorum`` of the values equal or exceed."""
    return sorted(values, reverse=True)[quorum - 1]


class MemberState:
    __slots__ = (
        "_echo_shift",
        "_started",
        "applied",
        "commit",
        "election_timeout",
        "epoch",
        "first_unwritten_repair",
        "freshness",
        "has_reserve",
        "has_space",
        "journal",
        "log",
        "me",
        "now",
        "outbox",
        "peers",
        "proposals",
        "quorum",
        "random",
        "reads",
        "reads_failed",
        "restore",
        "seen",
        "send_snapshot",
        "settings",
        "snap",
    )

    def __init__(
        self,
        me: Nid,
        epoch: Epoch,
        boot: Boot,
        *,
        now: Ns,
        settings: Settings,
        random: Callable[[], float],
    ) -> None:
        assert me in epoch.members, f"Node {me} is not a member of epoch {epoch.number}."
        self.me = me
        self.epoch = epoch.number
        self.peers = tuple(sorted(nid for nid in epoch.members if nid != me))
        self.quorum = majority(len(epoch.members))
        self.settings = settings
        # The gap between two heartbeats is expected, so only ``stagger`` of it counts as a pause.
        self.election_timeout = ElectionTimeout(
            settings.election, planned=settings.heartbeat - settings.stagger
        )
        self.random = random

        self.now = now
        self._started = now
        self._echo_shift = int(random() * (1 << 60))  # See ``echo_of``.

        self.log = Log(epoch.number, boot.snap, boot.entries, boot.faulty)
        self.journal = Journal(self.log, _in_epoch(boot.hard, epoch))

        # The lowest index that has been repaired in memory but not yet on disk.
        self.first_unwritten_repair: Index = FOREVER

        self.snap = boot.snap
        self.applied: Index = boot.snap.index

        hard = boot.hard
        committed = max(hard.commit, boot.snap.index, epoch.first - 1)
        # If ``_in_epoch`` has raised a ballot, the disk does not have the new value yet.
        if (self.journal.promised, self.journal.accepted) != (hard.promised, hard.accepted):
            self.journal.note_hard_state()
        if committed > self.log.last:
            # The log ends before an index that this node recorded as committed, so the disk must
            # have lost entries. See etcd issue 10166.
            self.journal.mark_suspect()

        # The highest index that a quorum is known to have stored. It can lie beyond the Seal entry
        # that ends the epoch.
        self.commit: Index = min(committed, self.log.last)

        # The highest ballot that this node has seen. A new election must use a higher one.
        self.seen = self.journal.promised

        self.has_space = True

        # True if proposals still fit in allocated log space although the disk is full.
        self.has_reserve = False

        self.proposals = PendingProposals(me)
        self.freshness = Freshness()

        # The pending output for the driver. ``Ready`` in ``contract`` describes each item.
        self.outbox: list[tuple[Nid, Message]] = []
        self.reads: list[tuple[RequestId, Index]] = []
        self.reads_failed: list[RequestId] = []
        self.send_snapshot: list[tuple[Nid, Index]] = []
        self.restore: SnapshotMeta | None = None

    @property
    def visible(self) -> Index:
        """The highest index that may be applied to the state machine.

        This is normally the commit index. It is lower if the epoch ends earlier or if an earlier
        entry is damaged.
        """
        log = self.log
        return min(self.commit, log.seal or FOREVER, log.first_fault - 1)

    @property
    def sealed(self) -> Index:
        """The index of this epoch's committed Seal entry, or 0 while the epoch is open."""
        seal = self.log.seal
        return seal if seal <= self.commit else 0

    @property
    def durable(self) -> Index:
        """The index up to which the local log is on disk and undamaged.

        Unlike ``journal.durable``, it stops before the first entry whose copy on disk is damaged.
        """
        return min(self.journal.durable, self.log.first_fault - 1, self.first_unwritten_repair - 1)

    @property
    def has_unwritten_repairs(self) -> bool:
        """True if an entry has been repaired in memory, but is not being written to disk yet."""
        return self.first_unwritten_repair != FOREVER

    @property
    def is_promise_write_slow(self) -> bool:
        """True if the hard state is not on disk yet, and a write is taking unusually long."""
        journal = self.journal
        return (
            not journal.hard_state_is_durable and journal.waited(self.now) > self.settings.stagger
        )

    def echo_of(self, timestamp: Ns) -> int:
        """Encode a timestamp that a peer will later send back to this node.

        Each process adds a different random offset, so that a timestamp sent before a restart is
        not mistaken for a current one.
        """
        return timestamp + self._echo_shift

    def time_of_echo(self, echo: int) -> Ns:
        """Decode a timestamp that a peer sent back.

        Return 0 if it predates this node's last restart.
        """
        timestamp = echo - self._echo_shift
        return timestamp if self._started <= timestamp <= self.now else 0

    def send(self, dst: Nid, message: Message) -> None:
        """Queue a message that does not need to wait for any pending write."""
        self.outbox.append((dst, message))

    def note_ballot(self, ballot: Ballot) -> None:
        self.seen = max(self.seen, ballot)

    def note_repaired(self, index: Index) -> None:
        self.first_unwritten_repair = min(index, self.first_unwritten_repair)

    def write_repairs(self) -> None:
        """Write the repaired entries to disk, unless other entries are still damaged."""
        log = self.log
        if not self.has_unwritten_repairs or log.faulty:
            return

        # Only entries that are still in memory can be written. Since the repair, the log may have
        # been compacted up to ``log.base``, or truncated after ``log.last``.
        if self.first_unwritten_repair > log.base:
            self.journal.rewrite(min(self.first_unwritten_repair, log.last + 1))
        self.first_unwritten_repair = FOREVER

    def snapshot_meta_at(self, index: Index) -> SnapshotMeta:
        if index == self.snap.index:
            return self.snap
        assert index <= self.applied, f"Index {index} is beyond the applied index {self.applied}."
        assert index <= self.durable, f"Index {index} is beyond the durable index {self.durable}."
        entry = self.log.at(index)
        return SnapshotMeta(index, entry.ballot, entry.kind, entry.chain)

    def compact(self, snap: SnapshotMeta) -> None:
        """Record a snapshot and drop the entries that it covers.

        The most recent entries stay in memory, so that a slow follower can catch up without a
        snapshot.
        """
        assert snap == self.snapshot_meta_at(snap.index), f"{snap} does not belong to this log."
        if snap.index <= self.snap.index:
            return

        self.snap = snap
        self.journal.record_snapshot(snap)
        settings = self.settings
        log = self.log
        log.drop(snap.index - settings.trailing_entries)
        first_kept = log.first_index_within(snap.index, settings.trailing_bytes)
        log.drop(first_kept - 1)

    def install(self, snap: SnapshotMeta) -> bool:
        """Install a peer's snapshot. Return True if it is accepted, or False if it is ignored.

        If the log contains the snapshot's last entry, the entries after it are kept. Otherwise, the
        whole log is discarded (Raft, figure 13, steps 6 and 7). The snapshot is not loaded if:

        - It is outdated. It is ignored.
        - The log has intact copies of all its entries. It is accepted, as they are committed.
        - The log has its last entry only in memory so far. It is ignored.
        """
        log = self.log
        if snap.index <= self.visible:
            return False

        has_last_entry = self._has_last_entry_of(snap)
        if has_last_entry and log.first_fault > snap.index:
            return True

        first_damaged = min(log.first_fault, self.first_unwritten_repair)
        if has_last_entry:
            if snap.index > self.journal.durable:
                # The log on disk is kept, so it must reach the snapshot that is recorded in it.
                return False
            self._replace_start_of_log(snap, first_damaged)
        else:
            self._replace_whole_log(snap, first_damaged)

        self.snap = snap
        self.restore = snap
        self.applied = snap.index
        return True

    def _has_last_entry_of(self, snap: SnapshotMeta) -> bool:
        """Return True if the log has the snapshot's last entry, even if that copy is damaged."""
        log = self.log
        if snap.index <= self.commit:
            return True  # Committed entries are the same on all members.
        if log.holds(snap.index, snap.ballot):
            return True
        return snap.index in log.faulty and log.could_have_checksum(snap.index, snap.chain)

    def _replace_start_of_log(self, snap: SnapshotMeta, first_damaged: Index) -> None:
        """Replace the entries that a snapshot covers, and keep the later entries."""
        self.journal.record_snapshot(snap)
        # Damaged entries must not count as durable until the snapshot is recorded on disk.
        self.journal.mark_not_durable(first_damaged)
        self.log.drop_covered_by(snap)

        # The repaired entries that the snapshot covers no longer need to be written.
        self.first_unwritten_repair = max(self.first_unwritten_repair, snap.index + 1)
        self.write_repairs()

    def _replace_whole_log(self, snap: SnapshotMeta, first_damaged: Index) -> None:
        """Discard all entries, so that the log continues after a snapshot."""
        self.journal.replace_log(snap, commit=self.commit)
        self.journal.mark_not_durable(first_damaged)
        self.log.reset_to(snap)
        self.first_unwritten_repair = FOREVER

    def clear_output(self) -> None:
        for output in (
            self.outbox,
            self.proposals.done,
            self.reads,
            self.reads_failed,
            self.send_snapshot,
        ):
            if output:
                output.clear()
        self.restore = None


def _in_epoch(hard: HardState, epoch: Epoch) -> HardState:
    """Return ``hard`` with its ballots raised to at least the initial ballots of ``epoch``."""
    return HardState(
        max(hard.promised, epoch.first_ballot),
        max(hard.accepted, Ballot(epoch.number, round=0, node=0)),
        hard.commit,
        hard.suspect,
    )
