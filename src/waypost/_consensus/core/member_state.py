"""The state that all roles of a member share: its id, log, journal, and what must be sent.

``snap.index <= applied <= visible <= commit <= log.last`` always holds.
"""

from collections.abc import Callable

from waypost._consensus.core.contract import FOREVER, Boot, Hard, Message, Snap, Token
from waypost._consensus.core.election_timeout import ElectionTimeout
from waypost._consensus.core.entry import Ballot, Index, Nid, Ns
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.core.journal import Journal
from waypost._consensus.core.log import Log
from waypost._consensus.core.pending_answers import PendingAnswers
from waypost._consensus.core.quorum import majority
from waypost._consensus.core.reads import Freshness
from waypost._consensus.core.settings import Settings


class MemberState:
    """The shared state of one member in one epoch."""

    __slots__ = (
        "_echo_shift",
        "_started",
        "answers",
        "applied",
        "commit",
        "draw",
        "election_timeout",
        "epoch",
        "freshness",
        "has_space",
        "journal",
        "log",
        "me",
        "now",
        "outbox",
        "peers",
        "quorum",
        "reads",
        "reads_failed",
        "repaired_from",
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
        draw: Callable[[], float],
    ) -> None:
        assert me in epoch.members, f"node {me} is not a member of epoch {epoch.number}"
        self.me = me
        self.epoch = epoch.number
        self.peers = tuple(sorted(nid for nid in epoch.members if nid != me))
        self.quorum = majority(len(epoch.members))
        self.settings = settings
        self.election_timeout = ElectionTimeout(settings.election)
        self.draw = draw
        self.now = now
        self._started = now
        self._echo_shift = int(draw() * (1 << 60))
        self.log = Log(epoch.number, boot.snap, boot.entries, boot.faulty)
        self.journal = Journal(self.log, _in_epoch(boot.hard, epoch))
        self.repaired_from: Index = 0
        """The lowest entry that is repaired in memory but not on disk; 0 if there is none."""
        self.snap = boot.snap
        self.applied: Index = boot.snap.index
        hard = boot.hard
        committed = max(hard.commit, boot.snap.index, epoch.first - 1)
        if (self.journal.promised, self.journal.accepted) != (hard.promised, hard.accepted):
            self.journal.note_hard()
        if committed > self.log.last:
            # If it was announced as committed, it was durable here once (etcd#10166).
            self.journal.distrust()
        self.commit: Index = min(committed, self.log.last)
        """A majority has everything up to here, including the Seal and what follows it."""
        self.seen = self.journal.promised
        """The highest ballot heard of; only candidates need it."""
        self.has_space = True
        self.answers = PendingAnswers(me)
        self.freshness = Freshness()
        self.outbox: list[tuple[Nid, Message]] = []
        self.reads: list[tuple[Token, Index]] = []
        self.reads_failed: list[Token] = []
        self.send_snapshot: list[tuple[Nid, Index]] = []
        self.restore: Snap | None = None

    @property
    def visible(self) -> Index:
        """The index up to which entries may be applied: up to the Seal (G9) or a damaged entry."""
        log = self.log
        return min(self.commit, log.seal or FOREVER, log.first_fault - 1)

    @property
    def sealed(self) -> Index:
        """The index of this epoch's committed Seal; 0 while the epoch is open."""
        seal = self.log.seal
        return seal if seal <= self.commit else 0

    @property
    def durable(self) -> Index:
        """The index up to which this member has the log durably and without damage."""
        durable = min(self.journal.durable, self.log.first_fault - 1)
        return min(durable, self.repaired_from - 1) if self.repaired_from else durable

    def echo_of(self, moment: Ns) -> int:
        """Return a value for a peer to echo.  After a restart, it means nothing to this node."""
        return moment + self._echo_shift

    def own_moment(self, echo: int) -> Ns:
        """Return the time that an echo stands for; 0 if it is from before a restart."""
        moment = echo - self._echo_shift
        return moment if self._started <= moment <= self.now else 0

    def send(self, dst: Nid, message: Message) -> None:
        """Send a message at once, because it claims nothing that is not durable."""
        self.outbox.append((dst, message))

    def note_ballot(self, ballot: Ballot) -> None:
        """Remember the highest ballot: the next campaign must use a higher one."""
        self.seen = max(self.seen, ballot)

    def repaired(self, index: Index) -> None:
        """Note that the entry at ``index`` is repaired in memory."""
        self.repaired_from = min(index, self.repaired_from or index)

    def write_repairs(self) -> None:
        """Write the log again from the first repaired entry, once no entry is faulty."""
        if self.repaired_from and not self.log.faulty:
            if self.repaired_from > self.log.base:
                self.journal.rewrite(min(self.repaired_from, self.log.last + 1))
            self.repaired_from = 0

    def identity(self, index: Index) -> Snap:
        """Return the identity of a snapshot of the state right after ``index`` was applied."""
        if index == self.snap.index:
            return self.snap
        assert index <= self.applied, f"{index} is not applied, only {self.applied} is"
        assert index <= self.durable, f"{index} is not durable, only {self.durable} is"
        entry = self.log.at(index)
        return Snap(index, entry.ballot, entry.kind, entry.chain)

    def compact(self, snap: Snap) -> None:
        """Record a snapshot, and keep only a tail of the log before it."""
        assert snap == self.identity(snap.index), f"{snap} is not of this log"
        if snap.index <= self.snap.index:
            return
        self.snap = snap
        self.journal.mark(snap)
        settings, log = self.settings, self.log
        log.drop(snap.index - settings.trailing_entries)
        log.drop(log.bytes_behind(snap.index, settings.trailing_bytes) - 1)

    def install(self, snap: Snap) -> bool:
        """Continue from a peer's snapshot; returns False if it contains nothing new.

        "If existing log entry has same index and term as snapshot's last included entry, retain
        log entries following it"; otherwise "discard the entire log" (Raft, figure 13, steps 6, 7).
        """
        log = self.log
        if snap.index <= self.visible:
            return False
        is_same = (
            snap.index <= self.commit
            or log.holds(snap.index, snap.ballot)
            or (snap.index in log.faulty and log.may_be(snap.index, snap.chain))
        )
        if is_same and log.first_fault > snap.index:
            # The log has all of it, committed and readable, so the snapshot is not needed.
            return True
        # What is missing on this disk stays missing until the snapshot is recorded there.
        missing = min(log.first_fault, self.repaired_from or FOREVER)
        if is_same:
            if snap.index > self.journal.durable:
                return False
            self.journal.mark(snap)
            self.journal.doubt(missing)
            log.rebase(snap)
            if self.repaired_from:
                self.repaired_from = max(self.repaired_from, snap.index + 1)
            self.write_repairs()
        else:
            self.journal.restart(snap, self.commit)
            self.journal.doubt(missing)
            log.restart(snap)
            self.repaired_from = 0
        self.snap = self.restore = snap
        self.applied = snap.index
        return True

    def drained(self) -> None:
        """Clear everything that ``ready`` has returned."""
        for each in (
            self.outbox,
            self.answers.done,
            self.reads,
            self.reads_failed,
            self.send_snapshot,
        ):
            if each:
                each.clear()
        self.restore = None


def _in_epoch(hard: Hard, epoch: Epoch) -> Hard:
    """Add the promises that every member of ``epoch`` has made from the start."""

    return Hard(
        max(hard.promised, epoch.first_ballot),
        max(hard.accepted, Ballot(epoch.number, 0, 0)),
        hard.commit,
        hard.suspect,
    )
