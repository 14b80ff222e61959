"""Forward a follower's writes to the leader and deliver their outcomes.

``Forwarding`` sends all writes from one event loop iteration as one ``Forward`` frame, without
re-encoding. The leader adds them to its open batch, and a ``RemoteReceiver`` returns their index
and outcomes once they are committed. The follower responds to its clients only after it has applied
that index, so clients read their own writes.

If the leader is lost, writes that have an origin are forwarded to the next leader. Other writes
fail with an unknown outcome. Retried writes fail in the same way if no leader appears in time.

Invariant: A write waits at most ``HOLD_NS`` for a leader and ``RESPONSE_TIMEOUT_NS`` for a
response, excluding time during which this node was stalled and the extensions for slow disks (see
``timeouts``). Admission control limits the queued writes, and ``UNDER_WAY_MAX`` limits the frames
in flight.
"""

import heapq
from collections.abc import Callable
from typing import Final

import msgspec

from waypost._base.protocol.native.commands import Command, Origin, Outcome
from waypost._server.registry.writes.replica import OutcomeReceiver, Proposal
from waypost._server.runtime.problems import report_to_loop
from waypost._server.transport import peer_frames
from waypost._server.transport.peer_frames import (
    FORWARD,
    FORWARD_FAILED,
    FORWARDED,
    Forward,
    Forwarded,
    ForwardFailed,
)
from waypost.errors import ERRORS_BY_CODE, TimedOut, Unavailable, WaypostError

# How long a write waits for a leader. This allows for several elections, but is shorter than the
# overall write timeout.
HOLD_NS: Final = 3_000_000_000

# How long to wait for the leader's response before the request is considered lost. A commit in a
# healthy cluster takes much less time.
RESPONSE_TIMEOUT_NS: Final = 2_000_000_000

# The gap between two ticks above which this node's event loop is considered stalled. The node
# cannot read responses during a stall, so the stall does not count toward timeouts. The value is
# three times the tick interval, which is well above normal jitter.
STALL_NS: Final = 750_000_000

# The maximum number of `Forward` frames that may be waiting for the leader's response. Each frame
# has at most `PART_BYTES_MAX` bytes, so one follower can fill at most half of the leader's queue
# for forwarded writes.
UNDER_WAY_MAX: Final = 16

# The maximum number of writes per frame. Decoding a larger frame could stall the leader.
PARTS_MAX: Final = 2_048

# The maximum payload size of a frame. The value equals the size limit of one log entry.
PART_BYTES_MAX: Final = 1 << 20

# Sends a frame, given the node id, the kind and the body. Returns False if it was not sent.
Send = Callable[[int, int, bytes], bool]

# A committed batch: its log index, its request id, its writes and the leader's response. Such
# tuples sort by log index. A plain tuple is the cheapest type to create on this hot path.
_Committed = tuple[int, int, Proposal, Forwarded]


class _Sent(msgspec.Struct, eq=False):
    """A batch of writes that was sent to the leader and has not been acknowledged yet."""

    leader: int
    proposal: Proposal
    since_ns: int  # The time from which the writes have waited for a leader, which a retry keeps.
    sent_ns: int


class Forwarding:
    """The queue of this node's writes while another node is the leader.

    A write waits in ``_open`` until it is sent, in ``_sent`` until the leader responds, and in
    ``_committed`` until this node has applied its entry. A retry moves it back to ``_open``.
    ``waiting_commands`` and ``waiting_bytes`` count the writes in all three stages.

    A leader is given by its node id, and 0 means that there is no leader to send to.
    """

    def __init__(self, send: Send, clock: Callable[[], int]) -> None:
        self.send = send
        self._clock = clock
        self._open = Proposal()

        # The time from which the writes in `_open` have waited. `HOLD_NS` counts from it.
        self._open_since_ns = 0

        # The batches that await the leader's response, by request id.
        self._sent: dict[int, _Sent] = {}

        # A heap of the batches that this node has yet to apply, lowest log index first.
        self._committed: list[_Committed] = []
        # The deduplication ids of queued writes that a previous leader may already have committed.
        self._uncertain: set[Origin] = set()
        # Seed the counter from the clock, so that request ids are not reused after a restart. The
        # leader may still respond to writes that this node forwarded before it restarted.
        self._last_request_id = clock()

        # The time of the last `tick`. A long gap until the next one shows a stall.
        self._ticked_ns = clock()

        self.waiting_commands = 0
        self.waiting_bytes = 0

    @property
    def has_open(self) -> bool:
        """Whether any write is waiting to be forwarded."""
        return bool(self._open.items)

    @property
    def has_waiting(self) -> bool:
        """Whether any write is unsent or still awaits the leader's response."""
        return bool(self._open.items or self._sent)

    def offer(
        self,
        part: bytes,
        commands: list[Command],
        receiver: OutcomeReceiver,
        request_id: int,
        origin: Origin | None,
        protocol: str = "",
    ) -> None:
        """Queue a write for the next ``flush``. ``part`` is the encoded form of ``commands``."""
        if not self._open.items:
            self._open_since_ns = self._clock()
        self._open.items.append((part, commands, receiver, request_id, origin, protocol))
        self.waiting_commands += len(commands)
        self.waiting_bytes += len(part)

    def flush(self, leader: int) -> None:
        """Send queued writes to the leader, up to the limit of frames in flight."""
        while leader and self._open.items and len(self._sent) < UNDER_WAY_MAX:
            proposal = self._open
            # ``cut`` shortens the proposal to one frame, and returns the remaining writes.
            self._open = proposal.cut(PART_BYTES_MAX, PARTS_MAX)
            self._last_request_id += 1
            forward = Forward(
                self._last_request_id, proposal.parts, proposal.origins, proposal.protocols
            )

            body = peer_frames.encode(forward)
            if not self.send(leader, FORWARD, body):
                self._put_first(proposal)
                return

            now = self._clock()
            self._sent[self._last_request_id] = _Sent(leader, proposal, self._open_since_ns, now)

    # Responses from the leader

    def forwarded(self, message: Forwarded, applied: int) -> None:
        """Handle the leader's confirmation that a batch was committed.

        The writes in the batch complete once this node has applied the corresponding log entry.
        """
        sent = self._sent.pop(message.request_id, None)
        if sent is None:
            return  # Ignore the response, because the batch has already timed out or completed.

        if message.index <= applied:
            self._respond(sent.proposal, message)
        else:
            entry = (message.index, message.request_id, sent.proposal, message)
            heapq.heappush(self._committed, entry)

    def forward_failed(self, message: ForwardFailed) -> None:
        """Retry or fail a batch that the leader rejected or whose outcome is unknown."""
        sent = self._sent.pop(message.request_id, None)
        if sent is None:
            return

        kind = ERRORS_BY_CODE.get(message.code, Unavailable)
        # After TimedOut, the leader may still commit the batch. After Unavailable, it will not, so
        # every write is safe to send again.
        if kind is TimedOut:
            self._repeat_or_fail(sent)
        elif kind is Unavailable:
            self._requeue(sent.proposal, sent.since_ns)
        else:
            self._fail(sent.proposal, kind(message.message))

    def applied(self, index: int) -> None:
        """Complete the committed writes up to ``index``, which this node has now applied."""
        committed = self._committed
        while committed and committed[0][0] <= index:  # Compare the heap's lowest log index.
            _, _, proposal, message = heapq.heappop(committed)
            self._respond(proposal, message)

    # Leader changes and timeouts

    def leader_lost(self, new_leader: int = 0) -> None:
        """Retry or fail the writes that await a response, unless ``new_leader`` has them."""
        for request_id, sent in list(self._sent.items()):
            if sent.leader != new_leader:
                del self._sent[request_id]
                self._repeat_or_fail(sent)

    def extend(self, by_ns: int) -> None:
        self._open_since_ns += by_ns
        for sent in self._sent.values():
            sent.sent_ns += by_ns
            sent.since_ns += by_ns

    def tick(self, now_ns: int, leader: int) -> None:
        """Handle the writes that have timed out, and send the queued writes."""
        stall_ns = now_ns - self._ticked_ns
        self._ticked_ns = now_ns
        if stall_ns > STALL_NS:
            self.extend(stall_ns)

        for request_id, sent in list(self._sent.items()):
            if now_ns - sent.sent_ns > RESPONSE_TIMEOUT_NS:
                del self._sent[request_id]
                self._repeat_or_fail(sent)

        if self._open.items and now_ns - self._open_since_ns > HOLD_NS:
            self._give_up()
        self.flush(leader)

        if not self.waiting_commands:
            self._uncertain.clear()

    def take_unsent_and_retryable(self) -> Proposal:
        """Remove and return all unsent and retryable writes.

        The node calls this method when it becomes the leader, because it can then append the writes
        itself.
        """
        self.leader_lost()
        return self.take_unsent()

    def take_unsent(self) -> Proposal:
        waiting = self._open
        self._open = Proposal()
        self._uncount(waiting)
        return waiting

    def put_back(self, proposal: Proposal) -> None:
        """Queue writes that this node failed to append and that are safe to retry."""
        commands, size = proposal.size
        self.waiting_commands += commands
        self.waiting_bytes += size
        self._requeue(proposal, self._clock())

    def refuse_all(self, error: WaypostError) -> None:
        """Fail all pending writes when the node stops."""
        waiting = [sent.proposal for sent in self._sent.values()]
        waiting += [proposal for _, _, proposal, _ in self._committed]
        waiting.append(self._open)

        self._sent.clear()
        self._committed.clear()
        self._open = Proposal()

        for proposal in waiting:
            self._fail(proposal, error)

    def _give_up(self) -> None:
        """Fail the queued writes because no leader accepted them in time.

        A write that was never sent fails with ``Unavailable``. A write that was sent to a previous
        leader fails with ``TimedOut``, because that leader may have applied it.
        """
        waiting = self._open
        self._open = Proposal()
        uncertain = Proposal()
        unsent = Proposal()
        for item in waiting.items:
            _, _, _, _, origin, _ = item
            if origin in self._uncertain:
                uncertain.items.append(item)
            else:
                unsent.items.append(item)

        no_leader = f"No leader accepted the change within {HOLD_NS / 1e9:g} s"
        advice = "Make sure that a majority of the members can reach each other"
        self._fail(
            unsent,
            Unavailable(
                f"{no_leader}, so it was not applied. {advice}, then try again or use another node."
            ),
        )
        self._fail(
            uncertain,
            TimedOut(
                f"{no_leader}, but the previous leader may have applied it. {advice}, and check "
                "the state before retrying."
            ),
        )

    def _repeat_or_fail(self, sent: _Sent) -> None:
        """Retry or fail the writes of a batch whose outcome is unknown.

        Writes that have a deduplication id (``Origin``) are safe to retry and are queued again. All
        other writes fail with ``TimedOut``.
        """
        unrepeatable = Proposal()
        repeatable = Proposal()
        for item in sent.proposal.items:
            _, _, _, _, origin, _ = item
            if origin is None:
                unrepeatable.items.append(item)
            else:
                repeatable.items.append(item)

        if repeatable.items:
            self._uncertain.update(filter(None, repeatable.origins))
            self._requeue(repeatable, sent.since_ns)
        if unrepeatable.items:
            self._fail(
                unrepeatable,
                TimedOut(
                    "The leader was lost before it responded, and the change may still be "
                    "applied. Check the state before retrying."
                ),
            )

    def _requeue(self, proposal: Proposal, since_ns: int) -> None:
        """Queue writes again that have waited since ``since_ns``. The longest wait applies."""
        self._open_since_ns = min(since_ns, self._open_since_ns) if self._open.items else since_ns
        self._put_first(proposal)

    def _put_first(self, proposal: Proposal) -> None:
        """Move a proposal's writes to the front of the queue."""
        proposal.items += self._open.items
        self._open = proposal

    def _respond(self, proposal: Proposal, message: Forwarded) -> None:
        self._uncount(proposal)
        # The leader omits the revisions if they all equal the index.
        revisions = message.revisions or [message.index] * len(message.outcomes)
        proposal.completed(revisions, message.outcomes, report_to_loop)

    def _fail(self, proposal: Proposal, error: WaypostError) -> None:
        self._uncount(proposal)
        proposal.failed(error, report_to_loop)

    def _uncount(self, proposal: Proposal) -> None:
        commands, size = proposal.size
        self.waiting_commands -= commands
        self.waiting_bytes -= size
        assert self.waiting_commands >= 0
        assert self.waiting_bytes >= 0


class RemoteReceiver:
    """Collects the results of a batch of forwarded writes and sends them to the follower.

    The leader queues each write with its position in the batch as the request id, so that is what
    ``completed`` receives. ``_batch_id`` is the id that the follower gave to the whole batch.
    """

    __slots__ = (
        "_batch_id",
        "_has_failed",
        "_index",
        "_missing",
        "_outcomes",
        "_revisions",
        "_send",
        "_src",
    )

    def __init__(self, send: Send, src: int, batch_id: int, parts: int) -> None:
        """Expect the results of ``parts`` writes from the follower with the node id ``src``."""
        self._send = send
        self._src = src
        self._batch_id = batch_id
        self._missing = parts  # The number of writes without a result.
        self._has_failed = False
        self._outcomes: list[list[Outcome]] = [[]] * parts
        self._revisions = [0] * parts
        self._index = 0  # The writes' highest revision, which the follower must apply to respond.

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:
        """Store the result of one write, and respond to the follower if it was the last."""
        self._outcomes[request_id] = outcomes
        self._revisions[request_id] = revision
        self._index = max(self._index, revision)
        self._missing -= 1
        if self._missing == 0 and not self._has_failed:
            revisions = self._revisions
            is_one_entry = all(part_revision == self._index for part_revision in revisions)
            done = Forwarded(
                self._batch_id, self._index, self._outcomes, [] if is_one_entry else revisions
            )
            self._send(self._src, FORWARDED, peer_frames.encode(done))

    def failed(self, request_id: int, error: WaypostError) -> None:  # noqa: ARG002
        """Report the whole batch as failed if any of its writes fails."""
        if not self._has_failed:
            self._has_failed = True
            failed = ForwardFailed(self._batch_id, error.code, error.message)
            self._send(self._src, FORWARD_FAILED, peer_frames.encode(failed))
