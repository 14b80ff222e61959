"""Turn a member's changes into ordered disk writes, and delay messages until those are durable.

The journal records changes to the log, the snapshot and the hard state. ``take`` returns all
pending changes as one ``Write`` with a sequence number, and ``persisted`` is called when that write
is durable.

Durability is reported by sequence number rather than by log index. Otherwise, an entry that was
overwritten during its fsync could be mistaken for its replacement (see ``newStorageAppendRespMsg``
in etcd-io/raft). ``durable <= _written <= log.last`` always holds, and ``durable`` only covers
entries that are identical in memory and on disk.

A message that reports state, such as a vote, is passed to ``hold``. ``released`` returns it once
every write that it may depend on is durable (guarantee G1 in ``contract``).
"""

from collections import deque

import msgspec

from waypost._consensus.core.contract import HardState, Message, Seq, SnapshotMeta, Write
from waypost._consensus.core.entry import Ballot, Index, Nid, Ns
from waypost._consensus.core.log import Log


class _PendingWrite(msgspec.Struct, frozen=True, gc=False):
    """A write that is in flight. Once it finishes, the log is durable up to ``last``."""

    seq: Seq
    last: Index
    began: Ns


class _HeldMessage(msgspec.Struct, frozen=True, gc=False):
    """A message that must not be sent until write ``seq`` is durable."""

    seq: Seq
    dst: Nid
    message: Message


class Journal:
    """Tracks which changes to a member's log and hard state are pending, in flight or durable."""

    __slots__ = (
        "_hard_state_is_due",
        "_held",
        "_log",
        "_pending",
        "_snap",
        "_snap_replaces_log",
        "_truncate",
        "_written",
        "accepted",
        "durable",
        "durable_seq",
        "hard_seq",
        "last_latency",
        "promised",
        "seq",
        "suspect",
    )

    def __init__(self, log: Log, hard: HardState) -> None:
        self._log = log
        self.promised = hard.promised
        self.accepted = hard.accepted
        self.suspect = hard.suspect

        self.seq: Seq = 0  # The sequence number of the last write returned by `take`.
        self.durable_seq: Seq = 0  # The sequence number of the last write that is durable.

        # The sequence number of the write that contains the latest hard state.
        self.hard_seq: Seq = 0

        self.durable: Index = log.last
        self._written: Index = log.last  # The last index submitted to the disk.

        # The changes for the next write. It also includes the log's entries after ``_written``.
        self._truncate: Index | None = None
        self._snap: SnapshotMeta | None = None
        self._snap_replaces_log = False
        self._hard_state_is_due = False

        self._pending: deque[_PendingWrite] = deque()
        self._held: deque[_HeldMessage] = deque()
        self.last_latency: Ns = 0  # The duration of the last finished write.

    @property
    def hard_state_is_durable(self) -> bool:
        return self.hard_seq <= self.durable_seq

    def waited(self, now: Ns) -> Ns:
        """Return the age of the oldest write in flight, or 0 if all writes are durable."""
        return now - self._pending[0].began if self._pending else 0

    def latency(self, now: Ns) -> Ns:
        """Return the duration of the last write, or the age of a slower write in flight."""
        return max(self.last_latency, self.waited(now))

    @property
    def _is_due(self) -> bool:
        """True if there are changes that ``take`` has not returned yet."""
        return (
            self._written < self._log.last
            or self._hard_state_is_due
            or self._truncate is not None
            or self._snap is not None
        )

    def promise(self, ballot: Ballot) -> None:
        """Promise not to take part in any ballot lower than ``ballot``."""
        assert ballot >= self.promised, f"Cannot promise {ballot} after {self.promised}."
        if ballot > self.promised:
            self.promised = ballot
            self.note_hard_state()

    def accept(self, ballot: Ballot) -> None:
        """Record that the local log is in sync with the leader of ``ballot``.

        This method is only used by Paxos.
        """
        assert self.accepted < ballot <= self.promised, f"{self.accepted}, {self.promised}"
        self.accepted = ballot
        self.note_hard_state()

    def clear_suspect(self) -> None:
        self.suspect = False
        self.note_hard_state()

    def mark_suspect(self) -> None:
        self.suspect = True
        self.note_hard_state()

    def note_hard_state(self) -> None:
        """Include the hard state in the next write."""
        self._hard_state_is_due = True
        self.hard_seq = self.seq + 1

    def rewrite(self, index: Index) -> None:
        """Schedule a rewrite of the on-disk log from ``index`` onward."""
        if index <= self._written:
            self._truncate = min(index, self._truncate or index)
            self._written = index - 1
        self.mark_not_durable(index)

    def mark_not_durable(self, index: Index) -> None:
        """Stop treating the entries from ``index`` onward as durable.

        The entries become durable again only through a write that starts after this call.
        """
        self.durable = min(self.durable, index - 1)
        self._pending = deque(
            _PendingWrite(write.seq, min(write.last, index - 1), write.began)
            for write in self._pending
        )

    def record_snapshot(self, snap: SnapshotMeta) -> None:
        """Record a durable snapshot in the next write."""
        assert snap.index <= self._written, "A snapshot must not cover unwritten entries."
        self._snap = snap

    def replace_log(self, snap: SnapshotMeta, *, commit: Index) -> None:
        """Replace the whole log with ``snap``.

        The entries on disk after ``commit`` may conflict with the snapshot, so they are truncated.
        """
        self.rewrite(commit + 1)
        self._written = snap.index
        self._snap = snap
        self._snap_replaces_log = True

    def hold(self, dst: Nid, message: Message) -> None:
        """Delay sending ``message`` until all changes recorded so far have been written to disk."""
        awaited_seq = self.seq + 1 if self._is_due else self.seq
        self._held.append(_HeldMessage(awaited_seq, dst, message))

    def released(self) -> list[tuple[Nid, Message]]:
        """Remove and return the delayed messages that no longer have to wait for a disk write."""
        released: list[tuple[Nid, Message]] = []
        while self._held and self._held[0].seq <= self.durable_seq:
            held = self._held.popleft()
            released.append((held.dst, held.message))
        return released

    def take(self, now: Ns, commit: Index) -> Write | None:
        """Return a write with all pending changes, or None if there are none."""
        if not self._is_due:
            return None

        self.seq += 1
        log = self._log
        # Within one write, the entries are stored before the snapshot. A snapshot that replaces the
        # whole log would discard those entries, so defer them to the next write.
        last = self._written if self._snap_replaces_log else log.last
        entries = tuple(log.between(self._written + 1, last)) if last > self._written else ()

        hard = None
        if self._hard_state_is_due:
            hard = HardState(self.promised, self.accepted, min(commit, last), self.suspect)
        write = Write(self.seq, hard, truncate=self._truncate, entries=entries, snap=self._snap)

        self._written = last
        self._pending.append(_PendingWrite(self.seq, last, now))
        self._truncate = None
        self._snap = None
        self._snap_replaces_log = False
        self._hard_state_is_due = False
        return write

    def persisted(self, now: Ns, seq: Seq) -> None:
        assert seq <= self.seq, f"Write {seq} was never issued. The last write is {self.seq}."
        self.last_latency = self.waited(now)

        while self._pending and self._pending[0].seq <= seq:
            write = self._pending.popleft()
            self.durable_seq = write.seq
            assert write.last >= self.durable, (
                f"The durable index fell from {self.durable} to {write.last}."
            )
            self.durable = write.last
