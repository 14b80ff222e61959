"""Forwards the writes of a follower to the leader, and brings back their outcomes.

All writes that the doors offer in one turn of the event loop leave as one ``Forward`` frame, in the
bytes that the doors have encoded.  The leader adds them to its open batch.  Once they are
committed, it returns their index and their outcomes.  The follower answers its clients after it has
applied that index itself, so that their next read includes what they wrote.

If the leader is lost, writes with an origin are forwarded to the next leader.  They take effect
once, because a repeated write is recognised by its origin.  The outcome of the other writes is
unknown, and their owners are told so.  If no leader appears in time, so are the owners of those
that were to be repeated.

Invariants: every offered write gets exactly one ``answered`` or ``failed``.  It waits at most
``HOLD_NS`` for a leader and ``RESPONSE_TIMEOUT_NS`` for its answer, not counting time in which this
node was stalled.  Admission limits how much waits, and ``UNDER_WAY_MAX`` how much is on its way.
"""

import heapq
from collections.abc import Callable
from typing import Final

from waypost._protocol.commands import Origin, Outcome
from waypost._server.registry.writes.replica import Commands, Owner, Proposal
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

HOLD_NS: Final = 3_000_000_000
RESPONSE_TIMEOUT_NS: Final = 2_000_000_000
STALL_NS: Final = 500_000_000
"""If a tick comes later than this, this node was stalled and could not read answers."""
UNDER_WAY_MAX: Final = 16
PARTS_MAX: Final = 2_048
PART_BYTES_MAX: Final = 1 << 20

Send = Callable[[int, int, bytes], bool]


class _Sent:
    """Writes on their way to a leader."""

    __slots__ = ("leader", "proposal", "sent_ns", "since_ns")

    def __init__(self, leader: int, proposal: Proposal, since_ns: int, sent_ns: int) -> None:
        self.leader = leader
        self.proposal = proposal
        self.since_ns = since_ns
        self.sent_ns = sent_ns


class Forwarding:
    """The writes of this node's own doors while another node leads."""

    def __init__(self, send: Send, clock: Callable[[], int]) -> None:
        self.send = send
        self._clock = clock
        self._open = Proposal()
        self._since_ns = 0
        self._sent: dict[int, _Sent] = {}
        self._committed: list[tuple[int, int, Proposal, Forwarded]] = []
        self._uncertain: set[Origin] = set()
        """Waiting writes that an earlier leader may have committed."""
        # The leader may still answer writes that an earlier process of this node forwarded, so this
        # process uses other tokens.
        self._last_request_id = clock()
        self._ticked_ns = clock()
        self.waiting_commands = 0
        self.waiting_bytes = 0

    @property
    def has_open(self) -> bool:
        """Whether any write waits to be forwarded."""
        return bool(self._open.items)

    @property
    def has_waiting(self) -> bool:
        """Whether any write waits that this node could append itself if it led."""
        return bool(self._open.items or self._sent)

    def offer(
        self,
        part: bytes,
        commands: Commands,
        owner: Owner,
        request_id: int,
        origin: Origin | None,
        protocol: str = "",
    ) -> None:
        if not self._open.items:
            self._since_ns = self._clock()
        self._open.items.append((part, commands, owner, request_id, origin, protocol))
        self.waiting_commands += len(commands)
        self.waiting_bytes += len(part)

    def flush(self, leader: int) -> None:
        """Send the waiting writes to the leader, as many as may be on their way."""
        while leader and self._open.items and len(self._sent) < UNDER_WAY_MAX:
            proposal = self._open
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
            self._sent[self._last_request_id] = _Sent(leader, proposal, self._since_ns, now)

    # Answers of the leader

    def forwarded(self, message: Forwarded, applied: int) -> None:
        """The leader has committed one of our batches."""
        sent = self._sent.pop(message.request_id, None)
        if sent is None:
            return  # it was given up or answered before
        if message.index <= applied:
            self._respond(sent.proposal, message)
        else:
            entry = (message.index, message.request_id, sent.proposal, message)
            heapq.heappush(self._committed, entry)

    def forward_failed(self, message: ForwardFailed) -> None:
        """The leader has refused one of our batches, or does not know its outcome."""
        sent = self._sent.pop(message.request_id, None)
        if sent is None:
            return
        kind = ERRORS_BY_CODE.get(message.code, Unavailable)
        if kind is TimedOut:
            self._repeat_or_fail(sent)
        elif kind is Unavailable:
            self._requeue(sent.proposal, sent.since_ns)
        else:
            self._fail(sent.proposal, kind(message.message))

    def applied(self, index: int) -> None:
        """This node has applied everything up to ``index``."""
        committed = self._committed
        while committed and committed[0][0] <= index:
            _, _, proposal, message = heapq.heappop(committed)
            self._respond(proposal, message)

    # When the leader is lost

    def leader_lost(self, but: int = 0) -> None:
        """Repeat or fail what was sent to a former leader, that is any ``but`` this one."""
        for request_id, sent in list(self._sent.items()):
            if sent.leader != but:
                del self._sent[request_id]
                self._repeat_or_fail(sent)

    def tick(self, now_ns: int, leader: int) -> None:
        """Give up writes that have waited too long, and send those that can be sent now."""
        stall_ns, self._ticked_ns = now_ns - self._ticked_ns, now_ns
        if stall_ns > STALL_NS:
            self._since_ns += stall_ns
            for sent in self._sent.values():
                sent.sent_ns += stall_ns
                sent.since_ns += stall_ns
        for request_id, sent in list(self._sent.items()):
            if now_ns - sent.sent_ns > RESPONSE_TIMEOUT_NS:
                del self._sent[request_id]
                self._repeat_or_fail(sent)
        if self._open.items and now_ns - self._since_ns > HOLD_NS:
            self._give_up()
        self.flush(leader)
        if not self.waiting_commands:
            self._uncertain.clear()

    def take_all(self) -> Proposal:
        """Return every waiting write, because this node leads now."""
        self.leader_lost()
        return self.take_open()

    def take_open(self) -> Proposal:
        """Return the writes that were not sent yet."""
        waiting, self._open = self._open, Proposal()
        self._uncount(waiting)
        return waiting

    def take_back(self, proposal: Proposal) -> None:
        """Queue writes that this node could not append, and that are certainly not in the log."""
        commands, size = proposal.size
        self.waiting_commands += commands
        self.waiting_bytes += size
        self._requeue(proposal, self._clock())

    def refuse_all(self, error: WaypostError) -> None:
        """Fail every waiting write, because the node stops."""
        waiting = [sent.proposal for sent in self._sent.values()]
        waiting += [entry[2] for entry in self._committed]
        waiting.append(self._open)
        self._sent.clear()
        self._committed.clear()
        self._open = Proposal()
        for proposal in waiting:
            self._fail(proposal, error)

    def _give_up(self) -> None:
        """Fail the waiting writes because no leader took them.

        A write that was never sent has certainly not been applied.  One that was sent to an earlier
        leader may have been.
        """
        waiting, self._open = self._open, Proposal()
        uncertain, unsent = Proposal(), Proposal()
        for item in waiting.items:
            (uncertain if item[4] in self._uncertain else unsent).items.append(item)
        no_leader = f"no leader took the change within {HOLD_NS / 1e9:g} s"
        advice = "a majority of the members must reach each other"
        self._fail(
            unsent,
            Unavailable(
                f"{no_leader}, so it was not applied: {advice}; try again, or ask another node"
            ),
        )
        self._fail(
            uncertain,
            TimedOut(
                f"{no_leader} after the last leader was lost, which may have applied it: {advice}; "
                "check the state before sending it again"
            ),
        )

    def _repeat_or_fail(self, sent: _Sent) -> None:
        """Repeat the writes that have an origin; the outcome of the others stays unknown."""
        uncertain, repeatable = Proposal(), Proposal()
        proposal = sent.proposal
        for item in proposal.items:
            (uncertain if item[4] is None else repeatable).items.append(item)
        if repeatable.items:
            self._uncertain.update(filter(None, repeatable.origins))
            self._requeue(repeatable, sent.since_ns)
        if uncertain.items:
            self._fail(
                uncertain,
                TimedOut(
                    "the leader was lost before it answered, and the change may still be "
                    "applied: check the state before sending it again"
                ),
            )

    def _requeue(self, proposal: Proposal, since_ns: int) -> None:
        self._since_ns = min(since_ns, self._since_ns) if self._open.items else since_ns
        self._put_first(proposal)

    def _put_first(self, proposal: Proposal) -> None:
        """Put these writes before those that wait."""
        proposal.items += self._open.items
        self._open = proposal

    def _respond(self, proposal: Proposal, message: Forwarded) -> None:
        self._uncount(proposal)
        revisions = message.revisions or [message.index] * len(message.outcomes)
        proposal.completed(revisions, message.outcomes)

    def _fail(self, proposal: Proposal, error: WaypostError) -> None:
        self._uncount(proposal)
        proposal.failed(error)

    def _uncount(self, proposal: Proposal) -> None:
        commands, size = proposal.size
        self.waiting_commands -= commands
        self.waiting_bytes -= size
        assert self.waiting_commands >= 0
        assert self.waiting_bytes >= 0


class RemoteOwner:
    """Collects the outcomes of the writes in one ``Forward``, and answers the node that sent it."""

    __slots__ = ("_index", "_missing", "_outcomes", "_request_id", "_revisions", "_send", "_src")

    def __init__(self, send: Send, src: int, request_id: int, parts: int) -> None:
        self._send = send
        self._src = src
        self._request_id = request_id
        self._missing = parts
        self._outcomes: list[list[Outcome]] = [[]] * parts
        self._revisions = [0] * parts
        self._index = 0

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:
        self._outcomes[request_id] = outcomes
        self._revisions[request_id] = revision
        self._index = max(self._index, revision)
        self._missing -= 1
        if self._missing == 0:
            revisions = self._revisions
            same = all(each == self._index for each in revisions)
            done = Forwarded(
                self._request_id, self._index, self._outcomes, [] if same else revisions
            )
            self._send(self._src, FORWARDED, peer_frames.encode(done))

    def failed(self, request_id: int, error: WaypostError) -> None:  # noqa: ARG002
        """The batch was refused, or one of its parts failed: the whole batch counts as failed."""
        if self._missing >= 0:
            self._missing = -1
            failed = ForwardFailed(self._request_id, error.code, error.message)
            self._send(self._src, FORWARD_FAILED, peer_frames.encode(failed))
