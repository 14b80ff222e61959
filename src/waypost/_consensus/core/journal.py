"""The ordered writes to the disk, and the durability gate for messages.

Every change (promises, the log, a snapshot) is noted here, and the next ``take`` returns all of
them as one ``Write``.  Entries are read from the log at that moment, so nothing is queued twice.
Writes are numbered, and the number is reported when they are durable.  Thus an entry that was
overwritten during its fsync is not mistaken for the one that replaced it
(``newStorageAppendRespMsg`` in etcd-io/raft describes this ABA problem).

``durable <= written <= log.last`` always holds, and ``durable`` only counts entries that are in the
log as they are on disk.  A held message leaves when every write that it may depend on is durable
(G1).
"""

from collections import deque

from waypost._consensus.core.contract import Hard, Message, Seq, Snap, Write
from waypost._consensus.core.entry import Ballot, Index, Nid, Ns
from waypost._consensus.core.log import Log

_COMMITS_PER_NOTE = 1024
"""How far the commit index on disk may lag behind.  It only shortens a restart."""


class Journal:
    """The writes of one member."""

    __slots__ = (
        "_hard_is_due",
        "_held",
        "_is_restarted",
        "_log",
        "_noted_commit",
        "_pending",
        "_snap",
        "_truncate",
        "_written",
        "accepted",
        "durable",
        "durable_seq",
        "hard_seq",
        "promised",
        "seq",
        "suspect",
    )

    def __init__(self, log: Log, hard: Hard) -> None:
        self._log = log
        self.promised = hard.promised
        """In Raft: (term, voted for)."""
        self.accepted = hard.accepted
        self.suspect = hard.suspect
        self.seq: Seq = 0
        """The number of the last write that was taken."""
        self.durable_seq: Seq = 0
        self.hard_seq: Seq = 0
        """The number of the write with the newest promises."""
        self.durable: Index = log.last
        self._written: Index = log.last  # given to the disk up to here
        self._noted_commit = hard.commit
        self._truncate: Index | None = None
        self._snap: Snap | None = None
        self._is_restarted = False  # the log starts over after _snap
        self._hard_is_due = False
        self._pending: deque[tuple[Seq, Index, Ns]] = (
            deque()
        )  # under way: number, last entry, start
        self._held: deque[tuple[Seq, Nid, Message]] = deque()

    @property
    def hard_is_durable(self) -> bool:
        """Whether the present promises are on disk."""
        return self.hard_seq <= self.durable_seq

    @property
    def oldest(self) -> Ns | None:
        """When the oldest write that is not durable yet was taken."""
        return self._pending[0][2] if self._pending else None

    @property
    def _is_due(self) -> bool:
        return (
            self._written < self._log.last
            or self._hard_is_due
            or self._truncate is not None
            or self._snap is not None
        )

    def promise(self, ballot: Ballot) -> None:
        """Never again take part in a lower ballot."""
        assert ballot >= self.promised, f"promised {self.promised}, so not {ballot}"
        if ballot > self.promised:
            self.promised = ballot
            self.note_hard()

    def accept(self, ballot: Ballot) -> None:
        """Record that the present log is synchronised in ``ballot``."""
        assert self.accepted < ballot <= self.promised, f"{self.accepted}, {self.promised}"
        self.accepted = ballot
        self.note_hard()

    def trust(self) -> None:
        """The disk has caught up with what it lost."""
        self.suspect = False
        self.note_hard()

    def distrust(self) -> None:
        """The disk may have lost something that other members rely on."""
        self.suspect = True
        self.note_hard()

    def note_hard(self) -> None:
        """Write the promises again, because they have changed."""
        self._hard_is_due = True
        self.hard_seq = self.seq + 1

    def rewrite(self, index: Index) -> None:
        """Replace everything on disk from ``index`` on by the present log."""
        if index <= self._written:
            self._truncate = min(index, self._truncate or index)
            self._written = index - 1
        self.doubt(index)

    def doubt(self, index: Index) -> None:
        """Do not count anything from ``index`` on as durable before the next write is durable."""
        self.durable = min(self.durable, index - 1)
        self._pending = deque((seq, min(last, index - 1), at) for seq, last, at in self._pending)

    def mark(self, snap: Snap) -> None:
        """Record a durable snapshot of the log up to its index."""
        assert snap.index <= self._written, "a snapshot of what is not written"
        self._snap = snap

    def restart(self, snap: Snap, after: Index) -> None:
        """Start the log over after ``snap``, and keep nothing of the old one after ``after``."""
        self.rewrite(after + 1)
        self._written = snap.index
        self._snap = snap
        self._is_restarted = True

    def hold(self, dst: Nid, message: Message) -> None:
        """Send ``message`` once everything noted so far is durable."""
        self._held.append((self.seq + 1 if self._is_due else self.seq, dst, message))

    def released(self) -> list[tuple[Nid, Message]]:
        """Return the messages that need not wait any longer."""
        held = self._held
        if not held or held[0][0] > self.durable_seq:
            return []
        free: list[tuple[Nid, Message]] = []
        while held and held[0][0] <= self.durable_seq:
            _, dst, message = held.popleft()
            free.append((dst, message))
        return free

    def take(self, now: Ns, commit: Index) -> Write | None:
        """Return the next write, with everything that was noted since the last one."""
        if not self._is_due:
            return None
        self.seq = seq = self.seq + 1
        log = self._log
        # After a snapshot that restarts the log, the entries need a write of their own: within one
        # write, entries come before the snapshot (G2).
        last = self._written if self._is_restarted else log.last
        entries = tuple(log.between(self._written + 1, last)) if last > self._written else ()
        hard = None
        if self._hard_is_due or commit - self._noted_commit >= _COMMITS_PER_NOTE:
            self._noted_commit = commit = min(commit, last)
            hard = Hard(self.promised, self.accepted, commit, self.suspect)
        write = Write(seq, hard, self._truncate, entries, self._snap)
        self._written = last
        self._pending.append((seq, last, now))
        self._truncate = self._snap = None
        self._is_restarted = self._hard_is_due = False
        return write

    def persisted(self, seq: Seq) -> None:
        """Writes up to ``seq`` are durable."""
        assert seq <= self.seq, f"write {seq} was never handed out, the last one is {self.seq}"
        under_way = self._pending
        while under_way and under_way[0][0] <= seq:
            self.durable_seq, last, _ = under_way.popleft()
            assert last >= self.durable, f"{self.durable} was durable, and now {last} is"
            self.durable = last
