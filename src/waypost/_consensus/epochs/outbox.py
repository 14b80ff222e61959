"""The ordered queue of steps, writes and messages that a member passes to its driver.

Writes are numbered without gaps, and steps are returned in creation order. Messages from a new
epoch's core are held back until the start of the epoch is durable.
"""

from collections import deque

from waypost._consensus.core.contract import Done, Index, Nid, RequestId, Seq, SnapshotMeta, Write
from waypost._consensus.epochs.peer_messages import InEpoch, PeerMessage
from waypost._consensus.epochs.step import MemberStatus, Step


class Outbox:
    """The output that a member has produced but its driver has not collected yet."""

    def __init__(self) -> None:
        self.seq: Seq = 0
        """The sequence number of the last write."""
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
        """Append a step to the queue."""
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
        """Record that all writes up to ``seq`` are durable."""
        assert seq <= self.seq, f"Write {seq} was never issued. The last write is {self.seq}."
        self.durable_seq = seq
        if self._gated and seq >= self._gate:
            self._send += self._gated
            self._gated.clear()

    # Output for the driver

    def next_step(self) -> Step | None:
        """Remove and return the oldest queued step, or None if the queue is empty."""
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
