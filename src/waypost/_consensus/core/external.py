"""A core for epochs whose log is stored in an external system, such as etcd.

This core runs no consensus protocol and is independent of the external system. An adapter collects
numbered requests from ``take_requests``, submits them to the external log, and passes committed
entries to ``entry`` in order. The core keeps a copy of the log in memory, and on disk if the node
has one. Indexes, ballots and checksums are identical on all members, so the next epoch can continue
from this copy as it would from any other log.

Every member may append. That includes the empty entry that opens every epoch, so a member's
proposal of it is refused if the log already has it. Because there is no leader, members
periodically broadcast their last index. A member needs this to check that the next epoch's members
are up before it seals the log.

Invariants: Every entry in the log is committed. All entries of the epoch have the ballot ``(epoch,
1, 0)``, which belongs to no node. No entry follows the Seal, so a proposal that is missing at that
point will never be committed.
"""

import msgspec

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
    Outcome,
    Ready,
    RequestId,
    Seq,
    SnapshotMeta,
    Status,
    Write,
)
from waypost._consensus.core.entry import encode
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.core.log import Log
from waypost._consensus.core.messages import Ack
from waypost._consensus.core.settings import Settings
from waypost.errors import CorruptData, Invalid, WaypostError

# A request that has not been submitted to the external log within this time is rejected. During an
# outage, callers therefore get an error instead of blocking until the outage ends.
TAKEN_WITHIN: Ns = 3_000_000_000


class ExternalRequest(msgspec.Struct, frozen=True, gc=False):
    """An append or read request for the external log."""

    number: int
    kind: int | None  # The kind of entry to append, or None for a read.
    payload: bytes


class _PendingRequest(msgspec.Struct, frozen=True, gc=False):
    request_id: RequestId
    is_read: bool
    size: int
    until: Ns  # The time at which the request is rejected unless the adapter has taken it.


class ExternalRequests:
    """The requests of one member, and the results that its core has not collected yet."""

    def __init__(self, me: Nid, log: Log, first: Index, settings: Settings) -> None:
        """Start without requests.

        ``log`` is the local copy of the log, and ``first`` is the index of the opening entry.
        """
        self._me = me
        self._log = log
        self._first = first
        self._settings = settings
        self.has_space = True  # False while the disk is full, so that proposals are refused.

        self._last_number = 0
        self._outbox: list[ExternalRequest] = []
        self._pending: dict[int, _PendingRequest] = {}  # Ordered from oldest to newest.
        self._pending_bytes = 0

        # The number of the pending request for the opening entry, or 0 if there is none.
        self.opening_number = 0

        self.done: list[Done] = []
        self.reads: list[tuple[RequestId, Index]] = []
        self.reads_failed: list[RequestId] = []

    def add(self, now: Ns, kind: int | None, payload: bytes, request_id: RequestId) -> None:
        """Queue a request for the adapter, or reject it. ``kind`` is None for a read."""
        is_read = kind is None
        if is_read and self._log.seal:
            self.reads_failed.append(request_id)
            return

        size = len(payload)
        bytes_max = self._settings.uncommitted_bytes_max
        is_full = self._pending_bytes > 0 and self._pending_bytes + size > bytes_max
        accepts_writes = self.has_space and not is_full and not self._log.seal
        if not is_read and not accepts_writes:
            self.done.append(Done(request_id, "refused", hint=self._me))
            return

        is_opening = kind == KIND_BATCH and not payload
        if is_opening and (self.opening_number or self._log.last >= self._first):
            # The opening entry is already pending or committed, so reject this duplicate.
            self.done.append(Done(request_id, "refused", hint=self._me))
            return

        self._last_number += 1
        number = self._last_number
        if is_opening:
            self.opening_number = number
        self._pending[number] = _PendingRequest(request_id, is_read, size, now + TAKEN_WITHIN)
        self._pending_bytes += size
        self._outbox.append(ExternalRequest(number, kind, payload))

    def take(self) -> list[ExternalRequest]:
        """Empty the outbox and return its requests, oldest first."""
        opening = self.opening_number
        if opening and self._log.last >= self._first:
            # Another member has already appended the opening entry, so cancel this node's request.
            self._outbox = [request for request in self._outbox if request.number != opening]
            self.settle(opening, "refused")

        requests = self._outbox
        self._outbox = []
        return requests

    def settle(
        self, number: int, what: Outcome, index: Index = 0, why: WaypostError | None = None
    ) -> None:
        """Report the result of request ``number``, unless it is no longer pending."""
        request = self._pending.pop(number, None)
        if request is None:
            return

        if number == self.opening_number:
            self.opening_number = 0
        self._pending_bytes -= request.size

        if not request.is_read:
            self.done.append(Done(request.request_id, what, index, self._me, why))
        elif what == "committed":
            self.reads.append((request.request_id, index))
        else:
            self.reads_failed.append(request.request_id)

    @property
    def oldest_expiry(self) -> Ns:
        """The time at which the oldest request that is not submitted yet is rejected."""
        if not self._outbox:
            return FOREVER
        oldest = self._outbox[0]
        return self._pending[oldest.number].until

    def refuse_expired(self, now: Ns) -> None:
        """Reject the requests that the adapter has not taken in time."""
        while self._outbox and self.oldest_expiry <= now:
            expired = self._outbox.pop(0)
            self.settle(expired.number, "refused")

    def end_epoch(self) -> None:
        """Empty the outbox and report the pending proposals as lost, after a Seal entry."""
        self._outbox.clear()
        for number, request in list(self._pending.items()):
            if not request.is_read:  # Pending reads will be retried in the next epoch.
                self.settle(number, "lost")


class ExternalCore:
    """A core that mirrors an external log instead of running consensus itself.

    The adapter calls the methods in the first section. The second section implements the ``Core``
    protocol of ``contract``, in which the driver calls ``ready`` to collect all pending work.
    """

    def __init__(self, me: Nid, epoch: Epoch, boot: Boot, *, now: Ns, settings: Settings) -> None:
        assert me in epoch.members, f"Node {me:#x} is not a member of epoch {epoch.number}."
        self._me = me
        self._first = epoch.first
        self._others = tuple(sorted(nid for nid in epoch.members if nid != me))

        self._ballot = Ballot(epoch.number, round=1, node=0)
        self._settings = settings
        self._now = now
        self._hard = boot.hard

        log = Log(epoch.number, boot.snap, boot.entries, boot.faulty)
        self._log = log
        self._snap = boot.snap
        self._truncate_from: Index | None = None
        if log.faulty:
            # Truncate the log at the first damaged entry. The removed entries can be fetched again
            # from the external log.
            self._truncate_from = log.first_fault
            log.truncate(self._truncate_from)
        self._durable = log.last

        # The changes for the next disk write, and the writes in flight.
        self._unwritten: list[Entry] = []
        self._unwritten_snap: SnapshotMeta | None = None
        self._seq: Seq = 0
        self._writing: list[tuple[Seq, Index]] = []  # Each item is (seq, last index).

        self._requests = ExternalRequests(me, log, epoch.first, settings)
        self._fresh: Ns = 0  # The latest time at which the local log was known to be complete.
        self._matches: dict[Nid, Index] = {}  # The durable index of each other member.
        self._next_broadcast = now

        # The output for the next call of ``ready``.
        self._send: list[tuple[Nid, Message]] = []
        self._restore: SnapshotMeta | None = None
        self._status_is_due = True
        self._reported_commit: Index = boot.snap.index

    # Interface for the external log adapter

    @property
    def last(self) -> Index:
        return self._log.last

    @property
    def chain(self) -> int:
        return self._log.chain

    def holds(self, index: Index, kind: int, payload: bytes) -> bool:
        """Return True if the entry at ``index`` has the given kind and payload.

        An entry that is not in memory cannot be compared, so it is assumed to match.
        """
        if not self._log.base < index <= self._log.last:
            return True
        entry = self._log.at(index)
        return entry.kind == kind and bytes(entry.payload) == payload

    def take_requests(self) -> list[ExternalRequest]:
        """Remove and return the requests to submit to the external log, oldest first."""
        return self._requests.take()

    def entry(self, now: Ns, index: Index, kind: int, payload: bytes, number: int = 0) -> None:
        """Append an entry that the external log has committed.

        ``number`` is the number of the request that proposed the entry, or 0 if the entry came from
        another node.
        """
        self._set_time(now)
        log = self._log
        if index != log.last + 1 or log.seal:
            detail = ", which ends the epoch" if log.seal else ""
            raise CorruptData(
                f"The external log has diverged from this node's copy. Entry {index} arrived "
                f"after entry {log.last}{detail}."
            )

        entry = encode(index, self._ballot, kind, payload, log.chain)
        log.append(entry)
        self._unwritten.append(entry)
        self._requests.settle(number, "committed", index)

        if kind == KIND_SEAL:
            self._status_is_due = True
            self._requests.end_epoch()

    def completed(
        self, now: Ns, number: int, what: Outcome, why: WaypostError | None = None
    ) -> None:
        """Report that request ``number`` failed or that its outcome is unknown."""
        self._set_time(now)
        self._requests.settle(number, what, why=why)

    def confirmed(self, now: Ns, number: int) -> None:
        """Complete read request ``number``.

        The caller guarantees that the local log has every entry that was committed before the read
        started.
        """
        self._set_time(now)
        self._requests.settle(number, "committed", self._log.last)

    def fresh_at(self, timestamp: Ns) -> None:
        """Record that the local log has every entry committed before ``timestamp``."""
        self._fresh = max(self._fresh, timestamp)

    # Core interface

    @property
    def deadline(self) -> Ns:
        """The time of the next progress broadcast or request timeout, whichever is earlier."""
        # A single member needs the timer only until the epoch's first entry has been appended.
        needs_timer = bool(self._others) or self._log.last < self._first
        next_broadcast = self._next_broadcast if needs_timer else FOREVER
        return min(next_broadcast, self._requests.oldest_expiry)

    @property
    def status(self) -> Status:
        """The status of this member.

        The role is always ``leader``, because every member may append to the external log.
        """
        log = self._log
        return Status(
            role="leader",
            ballot=Ballot(self._ballot.epoch, round=1, node=self._me),
            leader=self._me,
            last=log.last,
            durable=self._durable,
            commit=log.last,
            sealed=log.seal,
            fresh=self._fresh,
            matches=tuple(sorted(self._matches.items())),
        )

    def tick(self, now: Ns) -> None:
        """Broadcast this node's progress and reject requests that were not submitted in time."""
        self._set_time(now)
        if now >= self._next_broadcast:
            self._next_broadcast = now + self._settings.election // 2
            # This ack is a progress report, not a response to a heartbeat. Its heartbeat round
            # number is therefore 0.
            ack = Ack(
                self._ballot, ok=True, match=self._durable, held=self._log.last, round=0, sent=now
            )
            self._send += [(nid, ack) for nid in self._others]
            is_epoch_empty = self._log.last < self._first
            is_first_entry_requested = bool(self._requests.opening_number)
            if is_epoch_empty and not is_first_entry_requested:
                # Report the status again, which prompts ``epochs.local_log`` to propose the epoch's
                # first entry again.
                self._status_is_due = True

        self._requests.refuse_expired(now)

    def receive(self, now: Ns, src: Nid, message: Message) -> None:
        self._set_time(now)
        if isinstance(message, Ack):
            self._matches[src] = max(message.match, self._matches.get(src, 0))

    def propose(self, now: Ns, payload: bytes, request_id: RequestId) -> None:
        self._set_time(now)
        self._requests.add(now, KIND_BATCH, payload, request_id)

    def seal(self, now: Ns, payload: bytes, request_id: RequestId) -> None:
        self._set_time(now)
        self._requests.add(now, KIND_SEAL, payload, request_id)

    def read(self, now: Ns, request_id: RequestId) -> None:
        self._set_time(now)
        self._requests.add(now, None, b"", request_id)

    def transfer(self, now: Ns, to: Nid) -> None:
        self._set_time(now)
        raise Invalid(
            f"Leadership cannot be transferred to node {to:#x}, because epoch "
            f"{self._ballot.epoch} has no leader and every member appends directly.",
            field="transfer",
        )

    def peer_ended(self, now: Ns, nid: Nid) -> None:  # noqa: ARG002
        """Ignore the exit of a peer. This core has no leader, so no election is needed."""
        self._set_time(now)

    def persisted(self, now: Ns, seq: Seq) -> None:
        self._set_time(now)
        assert seq <= self._seq, f"Write {seq} was never issued. The last write is {self._seq}."

        while self._writing:
            write_seq, last = self._writing[0]
            if write_seq > seq:
                break
            del self._writing[0]
            self._durable = max(self._durable, last)

    def applied(self, now: Ns, index: Index) -> None:
        """Check that ``index`` is in the log. This core does not store the applied index."""
        self._set_time(now)
        assert index <= self._log.last, (
            f"Applied index {index} is beyond the last entry {self._log.last}."
        )

    def entries(self, first: Index, last: Index) -> list[Entry]:
        return self._log.between(first, last)

    def snap(self, index: Index) -> SnapshotMeta:
        if index == self._snap.index:
            return self._snap
        entry = self._log.at(index)
        return SnapshotMeta(index, entry.ballot, entry.kind, entry.chain)

    def compact(self, snap: SnapshotMeta) -> None:
        if snap.index > self._snap.index:
            self._log.drop(snap.index)
            self._snap = snap
            self._unwritten_snap = snap

    def snapshot_staged(self, now: Ns, src: Nid, snap: SnapshotMeta) -> None:  # noqa: ARG002
        """Replace the local log with ``snap`` if the snapshot is ahead of the log."""
        self._set_time(now)
        log = self._log
        if snap.index <= log.last:
            return

        if log.last > log.base:
            self._truncate_from = min(self._truncate_from or FOREVER, log.base + 1)
        log.reset_to(snap)
        self._unwritten.clear()
        self._snap = snap
        self._unwritten_snap = snap
        self._restore = snap
        self._reported_commit = snap.index

    def snapshot_sent(self, now: Ns, to: Nid, index: Index, ok: bool) -> None:  # noqa: ARG002
        """Ignore the result of a snapshot transfer.

        This core never sends snapshots, so the result belongs to a transfer from an earlier epoch.
        """
        self._set_time(now)

    def set_disk_space(self, ok: bool, *, has_reserve: bool = False) -> None:
        """Record whether the disk has free space.

        While the disk is full, this core rejects new proposals but still stores committed entries.
        """
        self._requests.has_space = ok or has_reserve

    def ready(self) -> Ready | None:
        write = self._next_write()
        requests = self._requests
        log = self._log
        is_due = (
            self._send
            or requests.done
            or requests.reads
            or requests.reads_failed
            or self._status_is_due
            or self._reported_commit < log.last
        )
        if write is None and not is_due:
            return None

        ready = Ready(
            commit=log.last,
            send=tuple(self._send),
            write=write,
            done=tuple(requests.done),
            reads=tuple(requests.reads),
            reads_failed=tuple(requests.reads_failed),
            restore=self._restore,
            status=self.status if self._status_is_due else None,
        )

        self._reported_commit = log.last
        self._restore = None
        self._status_is_due = False
        for output in (self._send, requests.done, requests.reads, requests.reads_failed):
            output.clear()
        return ready

    def _next_write(self) -> Write | None:
        if not self._unwritten and self._unwritten_snap is None and self._truncate_from is None:
            return None

        self._seq += 1
        hard = self._hard
        self._hard = HardState(hard.promised, hard.accepted, self._log.last, hard.suspect)
        write = Write(
            self._seq, self._hard, self._truncate_from, tuple(self._unwritten), self._unwritten_snap
        )

        self._writing.append((self._seq, self._log.last))
        self._unwritten.clear()
        self._unwritten_snap = None
        self._truncate_from = None
        return write

    def _set_time(self, now: Ns) -> None:
        assert now >= self._now, f"Time went backward from {self._now} to {now}."
        self._now = now
