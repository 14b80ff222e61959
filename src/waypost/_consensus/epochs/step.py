"""The output of a member: its status, and the queue of steps that its driver executes.

Writes are numbered without gaps, and steps are returned in creation order. Messages from a new
epoch's core are held back until the start of the epoch is durable.
"""

from collections import deque
from typing import Final

import msgspec

from waypost._consensus.core.contract import (
    Ballot,
    Done,
    Entry,
    Index,
    Nid,
    Ns,
    RequestId,
    Role,
    Seq,
    SnapshotMeta,
    Write,
)
from waypost._consensus.core.epoch import Epoch, Peer
from waypost._consensus.epochs.peer_messages import InEpoch, PeerMessage

# Up to this size, the driver applies a step's entries before it sends its messages, so that clients
# get their responses sooner. The limit is small so that the messages are barely delayed.
RESPOND_FIRST_BYTES: Final = 4 << 10


class MemberStatus(msgspec.Struct, frozen=True, gc=False):
    """A node's role and log progress."""

    role: Role
    ballot: Ballot
    leader: Nid
    epoch: Epoch  # The newest known epoch. Its number is 0 if no epoch is known.

    # True if this node has started `epoch`. False while it is still fetching earlier entries.
    started: bool

    released: bool
    last: Index
    durable: Index
    commit: Index
    applied: Index

    # The latest local time at which this node's state was known to be up to date. It is `FOREVER`
    # if the state is always up to date, and 0 if it has never been confirmed.
    fresh: Ns

    # The last known log index of each other member and learner.
    matches: tuple[tuple[Nid, Index], ...]

    peers: dict[Nid, Peer]  # The nodes to which this node opens connections.


class Step(msgspec.Struct, frozen=True, gc=False):
    """One unit of work for the driver, such as messages to send and entries to apply."""

    # The (recipient, message) pairs that the driver may send immediately. The protocol tolerates
    # messages being reordered, duplicated or dropped.
    send: tuple[tuple[Nid, PeerMessage], ...] = ()

    # The next disk write, if any. Writes are numbered consecutively, starting at 1 on startup.
    write: Write | None = None

    # Newly committed entries. If there are any, the driver applies them in order and then calls
    # `applied`.
    entries: tuple[Entry, ...] = ()

    # The results of proposals. The entry of each committed proposal is in `entries`.
    done: tuple[Done, ...] = ()

    # Reads that may be served once this step's entries have been applied.
    reads: tuple[tuple[RequestId, Index], ...] = ()

    reads_failed: tuple[RequestId, ...] = ()

    # The snapshot transfers to start, as (recipient, snapshot index) pairs. The driver calls
    # `snapshot_sent` when a transfer ends.
    send_snapshot: tuple[tuple[Nid, Index], ...] = ()

    restore: SnapshotMeta | None = None

    # The new status, or None if it is unchanged or only the log indexes have advanced.
    status: MemberStatus | None = None

    # True if this node has been removed from the cluster and can now shut down safely.
    retired: bool = False

    @property
    def responds_first(self) -> bool:
        """True if the driver should apply the entries before it sends this step's messages.

        Clients are waiting for the entries to be applied, whereas notifying the peers of the commit
        is less urgent. This order is only used if the entries are small enough to apply quickly.
        """
        size = sum(len(entry.frame) for entry in self.entries)
        return self.write is None and 0 < size <= RESPOND_FIRST_BYTES


class Outbox:
    """The output that a member has produced but its driver has not collected yet."""

    def __init__(self) -> None:
        self.seq: Seq = 0  # The sequence number of the last write.
        self.durable_seq: Seq = 0

        # The output that ``take_remaining`` returns in one step, after all queued steps
        self.done: list[Done] = []
        self.reads: list[tuple[RequestId, Index]] = []
        self.reads_failed: list[RequestId] = []
        self.send_snapshot: list[tuple[Nid, Index]] = []
        self.status_is_due = True
        self._send: list[tuple[Nid, PeerMessage]] = []

        self._steps: deque[Step] = deque()
        self._gate: Seq = 0  # The write that must be durable before the core may send messages.
        self._gated: list[tuple[Nid, InEpoch]] = []  # The messages that wait for that write.

    def send(self, nid: Nid, message: PeerMessage) -> None:
        """Queue a message that does not depend on any pending write."""
        self._send.append((nid, message))

    def step(self, step: Step) -> None:
        self._steps.append(step)

    def write(self, write: Write, restore: SnapshotMeta | None = None) -> None:
        """Append a step for ``write``, which must have the next sequence number."""
        assert write.seq == self.seq + 1, f"Write {write.seq} does not follow write {self.seq}."
        self.seq = write.seq
        self._steps.append(Step(write=write, restore=restore))

    # Holding back the messages of a new epoch

    def close_gate(self) -> None:
        """Hold back the core's messages until all writes queued so far are durable."""
        self._gate = self.seq
        self._gated.clear()

    def pass_gate(
        self, messages: tuple[tuple[Nid, InEpoch], ...]
    ) -> tuple[tuple[Nid, InEpoch], ...]:
        """Return ``messages`` if they may be sent now, or queue them and return an empty tuple.

        Messages are queued until all writes that preceded the last call to ``close_gate`` are
        durable.
        """
        if self.durable_seq >= self._gate:
            return messages
        self._gated += messages
        return ()

    def persisted(self, seq: Seq) -> None:
        assert seq <= self.seq, f"Write {seq} was never issued. The last write is {self.seq}."
        self.durable_seq = seq
        if self._gated and seq >= self._gate:
            self._send += self._gated
            self._gated.clear()

    # Output for the driver

    def next_step(self) -> Step | None:
        return self._steps.popleft() if self._steps else None

    def take_remaining(self, status: MemberStatus | None, *, is_retired: bool) -> Step | None:
        """Return a step with the remaining messages and results, or None if there are none."""
        if not (
            self._send
            or self.done
            or self.reads
            or self.reads_failed
            or self.send_snapshot
            or status is not None
            or is_retired
        ):
            return None

        step = Step(
            send=tuple(self._send),
            done=tuple(self.done),
            reads=tuple(self.reads),
            reads_failed=tuple(self.reads_failed),
            send_snapshot=tuple(self.send_snapshot),
            status=status,
            retired=is_retired,
        )

        self._send.clear()
        self.done.clear()
        self.reads.clear()
        self.reads_failed.clear()
        self.send_snapshot.clear()
        return step
