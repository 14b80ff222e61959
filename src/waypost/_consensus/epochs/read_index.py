"""Linearizable reads on a learner, which requests the read index from the leader.

A response is valid for a read only if the request was sent after the read arrived, so every request
has its own number. The numbers start at a random value, so that a response from before a restart
matches no request.
"""

from collections.abc import Callable

from waypost._consensus.core.contract import FOREVER, Index, Nid, Ns, RequestId
from waypost._consensus.epochs.outbox import Outbox
from waypost._consensus.epochs.peer_messages import ReadIndexRequest
from waypost._consensus.epochs.pending_requests import PendingRequests

TIMEOUT_ELECTIONS = 5
"""The timeout of a read index request, as a multiple of the election timeout.

The response takes two round trips, which can exceed an election timeout on slow links. A leader
that has lost its quorum rejects pending reads sooner, so the timeout only covers lost messages.
"""


class ReadIndexRequests:
    """Tracks the read index requests that are waiting for a response."""

    def __init__(
        self,
        lineage: int,
        election: Ns,
        random: Callable[[], float],
        outbox: Outbox,
        requests: PendingRequests,
    ) -> None:
        self._lineage = lineage
        self._timeout = TIMEOUT_ELECTIONS * election
        self._outbox = outbox
        self._requests = requests
        self._number = int(random() * (1 << 52))
        # Maps each request number to the read and its deadline, from oldest to newest.
        self._pending: dict[int, tuple[RequestId, Ns]] = {}
        self.deadline: Ns = FOREVER

    def request(self, now: Ns, leader: Nid, request_id: RequestId) -> None:
        """Request a read index from the leader, or fail the read if no leader is known."""
        if leader == 0:
            self._outbox.reads_failed.append(request_id)
            return

        self._number += 1
        self._pending[self._number] = (request_id, now + self._timeout)
        self.deadline = min(self.deadline, now + self._timeout)
        self._outbox.send(leader, ReadIndexRequest(self._lineage, self._number))

    def on_response(self, number: int, index: Index) -> None:
        """Handle the leader's response. An index of 0 means that the read was rejected."""
        request = self._pending.pop(number, None)
        if request is None:
            return

        request_id, _ = request
        if index:
            self._requests.confirmed_by_leader(request_id, index)
        else:
            self._outbox.reads_failed.append(request_id)

    def tick(self, now: Ns) -> None:
        """Fail the requests that have timed out."""
        for number, (request_id, until) in list(self._pending.items()):
            if now < until:
                self.deadline = until
                return
            del self._pending[number]
            self._outbox.reads_failed.append(request_id)
        self.deadline = FOREVER
