"""A core for epochs whose log is stored in an external system, such as etcd.

This core runs no consensus protocol and is independent of the external system. An adapter collects
proposals from ``take_requests``, submits them to the external log, and passes committed entries
to ``entry`` in order. The core keeps a copy of the log in memory, and on disk if the node has one.
Indexes, ballots and checksums are identical on all members, so the next epoch can continue from
this copy as it would from any other log.

Every member may append. Because there is no leader, members periodically broadcast their last
index. A member needs this to check that the next epoch's members are up before it seals the log.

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

TAKEN_WITHIN: Ns = 3_000_000_000
"""The maximum time that a request may be queued before it is submitted to the external log.

After this time, the request is rejected. During an outage, callers therefore get an error instead
of blocking until the outage ends.
"""


class ExternalRequest(msgspec.Struct, frozen=True, gc=False):
    """An append or read request for the external log."""

    number: int
    """A number that identifies the request.

    The adapter includes the number when it reports the result.
    """
    kind: int | None
    """The kind of entry to append, or None for a read."""
    payload: bytes


class _PendingRequest(msgspec.Struct, frozen=True, gc=False):
    request_id: RequestId
    is_read: bool
    size: int
    until: Ns
    """The time at which the request is rejected unless the adapter has taken it."""


class ExternalCore:
    """A core that mirrors an external log instead of running consensus itself.

    Each proposal or read gets a request number. The request is in ``_outbox`` until the adapter
    takes it, and in ``_pending`` until ``_settle`` reports its result.
    """

    def __init__(self, me: Nid, epoch: Epoch, boot: Boot, *, now: Ns, settings: Settings) -> None:
        assert me in epoch.members, f"Node {me:#x} is not a member of epoch {epoch.number}."
        self._me = me
        self._first = epoch.first
        self._opening = 0
        """The number of the pending request to append the epoch's first entry, or 0 if none.

        Every epoch starts with an empty entry.
        """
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

        self._unwritten: list[Entry] = []
        self._unwritten_snap: SnapshotMeta | None = None
        self._restore: SnapshotMeta | None = None
        self._seq: Seq = 0
        self._writing: list[tuple[Seq, Index]] = []  # Writes in flight, as (seq, last index).

        self._last_number = 0
        self._outbox: list[ExternalRequest] = []
        self._pending: dict[int, _PendingRequest] = {}  # Ordered from oldest to newest.
        self._waiting_bytes = 0
        self._has_space = True
        self._fresh: Ns = 0
        self._matches: dict[Nid, Index] = {}
        self._next_beat = now  # The time of the next progress broadcast.

        self._send: list[tuple[Nid, Message]] = []
        self._done: list[Done] = []
        self._reads: list[tuple[RequestId, Index]] = []
        self._reads_failed: list[RequestId] = []
        self._status_is_due = True
        self._handed: Index = boot.snap.index  # The last index reported as committed.

    # Interface for the external log adapter

    @property
    def last(self) -> Index:
        """The index of the last entry in the local copy of the log."""
        return self._log.last

    @property
    def chain(self) -> int:
        """The header checksum of the last entry in the local log."""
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
        if self._opening and self._log.last >= self._first:
            # Another member has already appended the epoch's first entry, so cancel this node's
            # request to append it.
            self._outbox = [request for request in self._outbox if request.number != self._opening]
            self._settle(self._opening, "refused")

        requests = self._outbox
        self._outbox = []
        return requests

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
        self._settle(number, "committed", index)

        if kind == KIND_SEAL:
            self._status_is_due = True
            self._outbox.clear()
            for pending_number, request in list(self._pending.items()):
                if not request.is_read:  # Pending reads will be retried in the next epoch.
                    self._settle(pending_number, "lost")

    def completed(
        self, now: Ns, number: int, what: Outcome, why: WaypostError | None = None
    ) -> None:
        """Report that request ``number`` failed or that its outcome is unknown."""
        self._set_time(now)
        self._settle(number, what, why=why)

    def confirmed(self, now: Ns, number: int) -> None:
        """Complete read request ``number``.

        The caller guarantees that the local log has every entry that was committed before the read
        started.
        """
        self._set_time(now)
        self._settle(number, "committed", self._log.last)

    def fresh_at(self, timestamp: Ns) -> None:
        """Record that the local log has every entry committed before ``timestamp``."""
        self._fresh = max(self._fresh, timestamp)

    def _settle(
        self, number: int, what: Outcome, index: Index = 0, why: WaypostError | None = None
    ) -> None:
        """Report the result of request ``number``, unless it is no longer pending."""
        request = self._pending.pop(number, None)
        if request is None:
            return

        if number == self._opening:
            self._opening = 0
        self._waiting_bytes -= request.size

        if not request.is_read:
            self._done.append(Done(request.request_id, what, index, self._me, why))
        elif what == "committed":
            self._reads.append((request.request_id, index))
        else:
            self._reads_failed.append(request.request_id)

    # Core interface

    @property
    def deadline(self) -> Ns:
        """The time of the next progress broadcast or request timeout, whichever is earlier."""
        needs_beat = bool(self._others) or self._log.last < self._first
        next_beat = self._next_beat if needs_beat else FOREVER
        return min(next_beat, self._oldest_request_expiry)

    @property
    def _oldest_request_expiry(self) -> Ns:
        """The time at which the oldest request that is not submitted yet is rejected."""
        if not self._outbox:
            return FOREVER
        oldest = self._outbox[0]
        return self._pending[oldest.number].until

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
        if now >= self._next_beat:
            self._next_beat = now + self._settings.election // 2
            # This ack is a progress report, not a response to a heartbeat. Its heartbeat round
            # number is therefore 0.
            ack = Ack(
                self._ballot, ok=True, match=self._durable, held=self._log.last, round=0, sent=now
            )
            self._send += [(nid, ack) for nid in self._others]
            if self._log.last < self._first and not self._opening:
                # The epoch's first entry is still missing. Report the status again, which prompts
                # the caller to propose that entry again.
                self._status_is_due = True

        while self._outbox and self._oldest_request_expiry <= now:
            expired = self._outbox.pop(0)
            self._settle(expired.number, "refused")

    def receive(self, now: Ns, src: Nid, message: Message) -> None:
        """Record another member's progress."""
        self._set_time(now)
        if isinstance(message, Ack):
            self._matches[src] = max(message.match, self._matches.get(src, 0))

    def propose(self, now: Ns, payload: bytes, request_id: RequestId) -> None:
        """Queue a batch for the external log."""
        self._send_request(now, KIND_BATCH, payload, request_id)

    def seal(self, now: Ns, payload: bytes, request_id: RequestId) -> None:
        """Queue the Seal entry for the external log."""
        self._send_request(now, KIND_SEAL, payload, request_id)

    def read(self, now: Ns, request_id: RequestId) -> None:
        """Queue a request for the external log's last index."""
        self._send_request(now, None, b"", request_id)

    def _send_request(
        self, now: Ns, kind: int | None, payload: bytes, request_id: RequestId
    ) -> None:
        """Queue a request for the adapter, or reject it. ``kind`` is None for a read."""
        self._set_time(now)

        size = len(payload)
        is_full = (
            bool(self._waiting_bytes)
            and self._waiting_bytes + size > self._settings.uncommitted_bytes_max
        )
        is_read = kind is None
        if is_read and self._log.seal:
            self._reads_failed.append(request_id)
            return
        accepts_writes = self._has_space and not is_full and not self._log.seal
        if not is_read and not accepts_writes:
            self._done.append(Done(request_id, "refused", hint=self._me))
            return

        is_opening = kind == KIND_BATCH and not payload
        if is_opening and (self._opening or self._log.last >= self._first):
            # An empty batch is only used as the first entry of an epoch. That entry is already
            # pending or committed, so reject this duplicate.
            self._done.append(Done(request_id, "refused", hint=self._me))
            return

        self._last_number += 1
        if is_opening:
            self._opening = self._last_number
        self._pending[self._last_number] = _PendingRequest(
            request_id, is_read, size, now + TAKEN_WITHIN
        )
        self._waiting_bytes += size
        self._outbox.append(ExternalRequest(self._last_number, kind, payload))

    def transfer(self, now: Ns, to: Nid) -> None:
        """Raise ``Invalid``, because an external log has no leader."""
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
        """Record that all writes up to ``seq`` are durable on the local disk."""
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
        """Return the entries from ``first`` to ``last``, inclusive.

        The range must not include entries that have been removed by compaction.
        """
        return self._log.between(first, last)

    def snap(self, index: Index) -> SnapshotMeta:
        """Return the metadata for a snapshot at ``index``."""
        if index == self._snap.index:
            return self._snap
        entry = self._log.at(index)
        return SnapshotMeta(index, entry.ballot, entry.kind, entry.chain)

    def compact(self, snap: SnapshotMeta) -> None:
        """Drop the entries that ``snap`` covers, and record the snapshot in the next write."""
        if snap.index > self._snap.index:
            self._log.drop(snap.index)
            self._snap = self._unwritten_snap = snap

    def snapshot_staged(self, now: Ns, src: Nid, snap: SnapshotMeta) -> None:  # noqa: ARG002
        """Replace the local log with ``snap`` if the snapshot is ahead of the log."""
        self._set_time(now)
        log = self._log
        if snap.index <= log.last:
            return

        if log.last > log.base:
            self._truncate_from = min(self._truncate_from or FOREVER, log.base + 1)
        log.restart(snap)
        self._unwritten.clear()
        self._snap = self._unwritten_snap = self._restore = snap
        self._handed = snap.index

    def snapshot_sent(self, now: Ns, to: Nid, index: Index, ok: bool) -> None:  # noqa: ARG002
        """Ignore the result of a snapshot transfer.

        This core never sends snapshots, so the result belongs to a transfer from an earlier epoch.
        """
        self._set_time(now)

    def set_disk_space(self, ok: bool, *, has_reserve: bool = False) -> None:
        """Record whether the disk has free space.

        While the disk is full, this core rejects new proposals but still stores committed entries.
        """
        self._has_space = ok or has_reserve

    def ready(self) -> Ready | None:
        """Return the pending work for the driver, or None if there is none."""
        write = self._next_write()
        log = self._log
        is_due = (
            self._send
            or self._done
            or self._reads
            or self._reads_failed
            or self._status_is_due
            or self._handed < log.last
        )
        if write is None and not is_due:
            return None

        ready = Ready(
            commit=log.last,
            send=tuple(self._send),
            write=write,
            done=tuple(self._done),
            reads=tuple(self._reads),
            reads_failed=tuple(self._reads_failed),
            restore=self._restore,
            status=self.status if self._status_is_due else None,
        )

        self._handed = log.last
        self._restore = None
        self._status_is_due = False
        for output in (self._send, self._done, self._reads, self._reads_failed):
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
        self._unwritten_snap = self._truncate_from = None
        return write

    def _set_time(self, now: Ns) -> None:
        assert now >= self._now, f"Time went backward from {self._now} to {now}."
        self._now = now
