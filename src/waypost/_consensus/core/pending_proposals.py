"""Track pending proposals, so that each gets exactly one result.

A proposal succeeds once its entry is committed. When a leader steps down, its pending proposals are
orphaned. The next leader may commit or replace them, and only the entry that is finally committed
at the index shows which happened. Local truncation proves nothing, because another log may still
contain the entry. An orphan therefore waits until its index is committed, and its result is unknown
if that takes too long.

``_waiting`` is sorted by index, and a proposal is never both waiting and orphaned.
"""

from collections import deque

import msgspec

from waypost._consensus.core.contract import FOREVER, Done, RequestId
from waypost._consensus.core.entry import Ballot, Index, Nid, Ns
from waypost._consensus.core.log import Log


class WaitingProposal(msgspec.Struct, frozen=True, gc=False):
    """A proposal that the current leader has appended at ``index``."""

    index: Index
    request_id: RequestId
    size: int


class _Orphan(msgspec.Struct, frozen=True, order=True, gc=False):
    """A proposal that was still pending when its leader stepped down."""

    index: Index
    ballot: Ballot
    request_id: RequestId


class PendingProposals:
    __slots__ = ("_me", "_orphans", "_waiting", "deadline", "done", "uncommitted_bytes")

    def __init__(self, me: Nid) -> None:
        self._me = me
        self._waiting: deque[WaitingProposal] = deque()
        self._orphans: list[_Orphan] = []
        self.done: list[Done] = []  # The results that the caller has not collected yet.
        self.uncommitted_bytes = 0  # The total size of the proposals in `_waiting`.

        # The deadline for proposals that were still pending when this node lost leadership. After
        # the deadline, the outcome of these proposals is reported as unknown.
        self.deadline: Ns = FOREVER

    def refuse(self, request_id: RequestId, hint: Nid) -> None:
        """Reject a proposal that was never added to the log. ``hint`` is the node to retry on."""
        self.done.append(Done(request_id, "refused", hint=hint))

    def expect(self, index: Index, request_id: RequestId, size: int) -> None:
        self._waiting.append(WaitingProposal(index, request_id, size))
        self.uncommitted_bytes += size

    def committed(self, upto: Index) -> None:
        """Report this leader's proposals up to index ``upto`` as committed."""
        waiting = self._waiting
        while waiting and waiting[0].index <= upto:
            proposal = waiting.popleft()
            self.uncommitted_bytes -= proposal.size
            self.done.append(Done(proposal.request_id, "committed", proposal.index, self._me))

    def orphan(self, ballot: Ballot, until: Ns) -> None:
        """Mark the pending proposals as orphaned, because this node is no longer the leader.

        The next leader may still commit these proposals, so wait for their outcome until the
        deadline ``until``.
        """
        if self._waiting:
            for proposal in self._waiting:
                self._orphans.append(_Orphan(proposal.index, ballot, proposal.request_id))
            self._orphans.sort()
            self._waiting.clear()
            self.uncommitted_bytes = 0
            self.deadline = until

    def settle(self, log: Log, commit: Index, leader: Nid) -> None:
        """Report the outcome of each proposal that was pending when this node lost leadership.

        The outcome is known once the proposal's index is committed. The proposal succeeded if the
        entry at that index has the proposal's ballot.
        """
        if not self._orphans or self._orphans[0].index > commit:
            return

        undecided: list[_Orphan] = []
        for orphan in self._orphans:
            if orphan.index > commit:
                undecided.append(orphan)
            elif orphan.index <= log.base:
                # The entry has been compacted, so the log cannot show which proposal it held.
                self.done.append(Done(orphan.request_id, "unknown", hint=leader))
            elif log.ballot_at(orphan.index) == orphan.ballot:
                self.done.append(Done(orphan.request_id, "committed", orphan.index, leader))
            else:
                self.done.append(Done(orphan.request_id, "lost", hint=leader))
        self._keep(undecided)

    def lose_beyond(self, seal: Index, leader: Nid) -> None:
        """Fail all proposals after index ``seal``, because the epoch ends at that index."""
        while self._waiting and self._waiting[-1].index > seal:
            proposal = self._waiting.pop()
            self.uncommitted_bytes -= proposal.size
            self.done.append(Done(proposal.request_id, "lost", hint=leader))

        for orphan in self._orphans:
            if orphan.index > seal:
                self.done.append(Done(orphan.request_id, "lost", hint=leader))
        self._keep([orphan for orphan in self._orphans if orphan.index <= seal])

    def give_up(self, leader: Nid) -> None:
        """Stop waiting for this node's earlier proposals, and report their outcome as unknown."""
        self.done += [Done(orphan.request_id, "unknown", 0, leader) for orphan in self._orphans]
        self._keep([])

    def _keep(self, orphans: list[_Orphan]) -> None:
        """Replace the list of orphans, and cancel the deadline if none are left."""
        self._orphans = orphans
        if not orphans:
            self.deadline = FOREVER
