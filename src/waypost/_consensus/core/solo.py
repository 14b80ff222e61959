"""The consensus core of a single node, and the smallest implementation of ``contract.Core``.

The node is its own quorum, so an entry is committed exactly when it is durable. A proposal passes
through these steps:

1. ``propose`` appends an entry to the log in memory.
2. ``ready`` returns all new entries to the driver, as one disk write.
3. ``persisted`` commits the entries once that write is durable.
4. The next ``ready`` reports the result (``Done``). Reporting it any earlier would reveal an entry
   that a power loss could still undo (etcd-io/raft#105).

The core accepts no proposals after a Seal.

``snap.index <= applied <= commit <= durable <= last`` always holds. After a restart, every
recovered entry is committed. The ballot's round increases on every start, so an (index, ballot)
pair is never reused, even if an entry is lost from disk and its index is filled again.
"""

from collections import deque
from collections.abc import Sequence

from waypost._consensus.core.contract import (
    FOREVER,
    KIND_BATCH,
    KIND_SEAL,
    Ballot,
    Boot,
    Done,
    Entry,
    HardState,
    Index,
    Message,
    Nid,
    Ns,
    Ready,
    RequestId,
    Seq,
    SnapshotMeta,
    Status,
    Write,
)
from waypost._consensus.core.entry import encode
from waypost._consensus.core.pending_proposals import WaitingProposal
from waypost.errors import Invalid, ProtocolViolation

# The maximum total size of uncommitted entries. The limit bounds memory use while the disk is slow.
# The Raft and Paxos cores use the same default.
UNCOMMITTED_BYTES_MAX = 16 << 20


class SoloCore:
    def __init__(
        self, me: Nid, boot: Boot, *, uncommitted_bytes_max: int = UNCOMMITTED_BYTES_MAX
    ) -> None:
        assert me > 0, "A node id must be positive."
        is_damaged = boot.suspect or len(boot.faulty) > 0
        assert not is_damaged, "A single node cannot repair its log. Open the log without peers."

        promised = boot.hard.promised
        self._me = me
        self._ballot = Ballot(epoch=max(promised.epoch, 1), round=promised.round + 1, node=me)

        # The log
        self._snap = boot.snap
        self._log = list(boot.entries)  # The contiguous entries after _snap.
        # The checksum of the last entry, which the next entry repeats.
        self._chain = self._log[-1].chain if self._log else boot.snap.chain
        self._seal = self._find_seal()  # The index of the Seal, or 0 if there is none.
        self._last = boot.snap.index + len(self._log)
        self._durable = self._last
        self._commit = self._seal or self._last
        self._applied = boot.snap.index

        self._now: Ns = 0

        # The proposals that are not committed yet
        self._waiting: deque[WaitingProposal] = deque()
        self._uncommitted_bytes = 0
        self._uncommitted_bytes_max = uncommitted_bytes_max
        self._has_space = True

        # The disk writes
        self._seq: Seq = 0  # The sequence number of the last write.
        self._writing: deque[tuple[Seq, Index]] = deque()  # Writes in flight, as (seq, last index).
        self._unwritten: list[Entry] = []
        self._unwritten_snap: SnapshotMeta | None = None
        self._hard_state_is_due = True  # The first write also stores the new ballot.

        # The output for the next call to ``ready``
        self._status_is_due = True
        self._done: list[Done] = []
        self._reads: list[tuple[RequestId, Index]] = []
        self._reads_failed: list[RequestId] = []

    def _find_seal(self) -> Index:
        """Return the index of the Seal entry that ends this epoch, or 0 if there is none."""
        epoch = self._ballot.epoch
        if self._snap.kind == KIND_SEAL and self._snap.ballot.epoch == epoch:
            return self._snap.index
        for entry in self._log:
            if entry.kind == KIND_SEAL and entry.ballot.epoch == epoch:
                return entry.index
        return 0

    @property
    def deadline(self) -> Ns:
        return FOREVER

    @property
    def status(self) -> Status:
        return Status(
            role="leader",
            ballot=self._ballot,
            leader=self._me,
            last=self._last,
            durable=self._durable,
            commit=self._commit,
            sealed=self._seal if self._is_sealed else 0,
        )

    @property
    def _is_sealed(self) -> bool:
        return 0 < self._seal <= self._commit

    def tick(self, now: Ns) -> None:
        self._set_time(now)

    def receive(self, now: Ns, src: Nid, message: Message) -> None:
        self._set_time(now)
        raise ProtocolViolation(
            f"Node {src} sent {type(message).__name__} to a single-node cluster whose only member "
            f"is node {self._me}. Check the address that the sender uses."
        )

    def propose(self, now: Ns, payload: bytes, request_id: RequestId) -> None:
        """Append a batch to the log.

        The batch is rejected if the epoch has ended, the disk is full or too much data is
        uncommitted. A batch is never rejected for its size if no other proposal is pending.
        """
        self._append(now, KIND_BATCH, payload, request_id)

    def seal(self, now: Ns, payload: bytes, request_id: RequestId) -> None:
        self._append(now, KIND_SEAL, payload, request_id)

    def _append(self, now: Ns, kind: int, payload: bytes, request_id: RequestId) -> None:
        self._set_time(now)
        size = len(payload)
        backlog = self._uncommitted_bytes
        is_backlog_full = backlog > 0 and backlog + size > self._uncommitted_bytes_max
        if self._seal or not self._has_space or is_backlog_full:
            self._done.append(Done(request_id, "refused", hint=self._me))
            return

        entry = encode(self._last + 1, self._ballot, kind, payload, self._chain)
        self._last = entry.index
        self._chain = entry.chain
        self._log.append(entry)
        self._unwritten.append(entry)

        self._waiting.append(WaitingProposal(entry.index, request_id, size))
        self._uncommitted_bytes = backlog + size
        if kind == KIND_SEAL:
            self._seal = entry.index

    def read(self, now: Ns, request_id: RequestId) -> None:
        """Confirm a read immediately, using the current commit index.

        No quorum check is needed, because no other node can commit entries. Reads fail once the
        epoch has ended, because the log may have continued on other nodes.
        """
        self._set_time(now)
        if self._is_sealed:
            self._reads_failed.append(request_id)
        else:
            self._reads.append((request_id, self._commit))

    def transfer(self, now: Ns, to: Nid) -> None:
        self._set_time(now)
        if to != self._me:
            raise Invalid(
                f"Node {to} is not a member of this single-node cluster. Add it first.",
                field="transfer",
            )

    def peer_ended(self, now: Ns, nid: Nid) -> None:  # noqa: ARG002
        self._set_time(now)

    def persisted(self, now: Ns, seq: Seq) -> None:
        """Commit the entries that have become durable."""
        self._set_time(now)
        assert seq <= self._seq, f"Write {seq} was never issued. The last write is {self._seq}."

        while self._writing:
            write_seq, last = self._writing[0]
            if write_seq > seq:
                break
            self._writing.popleft()
            self._durable = last
        self._commit = min(self._durable, self._seal) if self._seal else self._durable

        while self._waiting and self._waiting[0].index <= self._commit:
            proposal = self._waiting.popleft()
            self._uncommitted_bytes -= proposal.size
            self._done.append(Done(proposal.request_id, "committed", proposal.index, self._me))
            if proposal.index == self._seal:
                self._status_is_due = True

    def applied(self, now: Ns, index: Index) -> None:
        self._set_time(now)
        assert self._applied <= index <= self._commit, (
            f"Applied index {index} is outside {self._applied} to {self._commit}."
        )
        self._applied = index

    def entries(self, first: Index, last: Index) -> Sequence[Entry]:
        snap_index = self._snap.index
        assert snap_index < first <= last + 1 <= self._last + 1, (
            f"Entries {first} to {last} are outside {snap_index + 1} to {self._last}."
        )
        return self._log[first - snap_index - 1 : last - snap_index]

    def snap(self, index: Index) -> SnapshotMeta:
        if index == self._snap.index:
            return self._snap
        assert index <= self._applied, f"Index {index} is beyond the applied index {self._applied}."
        entry = self.entries(index, index)[0]
        return SnapshotMeta(index, entry.ballot, entry.kind, entry.chain)

    def compact(self, snap: SnapshotMeta) -> None:
        assert snap == self.snap(snap.index), f"{snap} does not belong to this log."
        if snap.index > self._snap.index:
            del self._log[: snap.index - self._snap.index]
            self._snap = snap
            self._unwritten_snap = snap

    def snapshot_staged(self, now: Ns, src: Nid, snap: SnapshotMeta) -> None:
        self._set_time(now)
        raise ProtocolViolation(
            f"Node {src} sent a snapshot at index {snap.index} to a single-node cluster."
        )

    def snapshot_sent(self, now: Ns, to: Nid, index: Index, ok: bool) -> None:
        raise AssertionError(f"Snapshot {index} for node {to} was never requested ({ok=}, {now=}).")

    def set_disk_space(self, ok: bool, *, has_reserve: bool = False) -> None:
        """Record whether the disk has free space.

        While the disk is full, new proposals are rejected, but pending proposals still complete.
        """
        self._has_space = ok or has_reserve

    def ready(self) -> Ready | None:
        write = self._next_write()
        # There is no need to check whether the commit index advanced, because every newly committed
        # entry also adds a result to _done.
        is_due = self._done or self._reads or self._reads_failed or self._status_is_due
        if write is None and not is_due:
            return None

        ready = Ready(
            commit=self._commit,
            write=write,
            done=tuple(self._done),
            reads=tuple(self._reads),
            reads_failed=tuple(self._reads_failed),
            status=self.status if self._status_is_due else None,
        )

        self._status_is_due = False
        self._done.clear()
        self._reads.clear()
        self._reads_failed.clear()
        return ready

    def _next_write(self) -> Write | None:
        if not self._unwritten and self._unwritten_snap is None:
            return None

        self._seq += 1
        hard = None
        if self._hard_state_is_due:
            hard = HardState(promised=self._ballot, accepted=self._ballot, commit=self._commit)
        write = Write(self._seq, hard, entries=tuple(self._unwritten), snap=self._unwritten_snap)

        self._writing.append((self._seq, self._last))
        self._unwritten.clear()
        self._unwritten_snap = None
        self._hard_state_is_due = False
        return write

    def _set_time(self, now: Ns) -> None:
        assert now >= self._now, f"Time went backward from {self._now} to {now}."
        self._now = now
