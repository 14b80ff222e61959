"""Track pending proposals and reads across epochs, so that each gets exactly one result.

A core resolves the requests that were passed to it. When its epoch ends, the remaining requests are
resolved here or moved to the next core. Batches that arrive while this node's Seal is pending are
held back for the next epoch instead of being rejected.

A leader also confirms reads on behalf of learners, and sends those results to the learner. All
other results go to the driver.
"""

from collections.abc import Callable

from waypost._consensus.core.contract import FOREVER, Core, Done, Index, Nid, Ns, RequestId
from waypost._consensus.epochs.peer_messages import IndexAt, ReadIndexRequest
from waypost._consensus.epochs.step import Outbox

# The maximum total size of the batches that are queued during an epoch change. The value equals the
# default limit for uncommitted entries, so that the next epoch can accept all queued batches.
HELD_BYTES_MAX = 16 << 20

# The request id of the empty entry that a leader appends at the start of an epoch.
OPENING_ENTRY: RequestId = -1

# The first request id for reads that this node confirms on behalf of learners. The value is large
# enough to never collide with the ids of local requests.
_FIRST_LEARNER_READ_ID: RequestId = 1 << 62

_REJECTED: Index = 0  # The read index that tells a learner that its request was rejected.

# The timeout of a read index request, as a multiple of the election timeout. The response takes two
# round trips, which can exceed an election timeout on slow links. A leader that has lost its quorum
# rejects pending reads sooner, so the timeout only covers lost messages.
TIMEOUT_ELECTIONS = 5


class PendingRequests:
    def __init__(self, me: Nid, lineage: int, outbox: Outbox) -> None:
        self._me = me
        self._lineage = lineage  # The id of the cluster's history, which every message carries.
        self._outbox = outbox

        # The requests that the core has not resolved yet. The dictionaries serve as ordered sets.
        self._proposed: dict[RequestId, None] = {}
        self._reading: dict[RequestId, None] = {}
        self._confirmed: list[tuple[RequestId, Index]] = []  # Reads whose index is not applied yet.
        # The learner and its request number, for each read that is made on behalf of a learner.
        self._learner_reads: dict[RequestId, tuple[Nid, int]] = {}
        self._last_learner_read_id = _FIRST_LEARNER_READ_ID

        self._seal: RequestId | None = None  # The request id of this node's pending Seal.
        self._held: list[tuple[bytes, RequestId]] = []  # The batches that wait for that Seal.
        self._held_bytes = 0

    @property
    def is_sealing(self) -> bool:
        """True while this node's proposal to end the epoch is pending."""
        return self._seal is not None

    @property
    def has_confirmed(self) -> bool:
        """True if any confirmed read is still waiting for the state machine to catch up."""
        return bool(self._confirmed)

    def append(
        self, core: Core | None, now: Ns, payload: bytes, request_id: RequestId, hint: Nid
    ) -> None:
        """Propose a batch, or hold it back if an epoch change is in progress.

        The batch is rejected if this node has no core or too much data is already held back.
        ``hint`` is the node on which the caller should retry if this node has no core.
        """
        if core is None:
            self._outbox.done.append(Done(request_id, "refused", hint=hint))
        elif self._seal is None:
            self._proposed[request_id] = None
            core.propose(now, payload, request_id)
        elif self._held_bytes + len(payload) > HELD_BYTES_MAX:
            self._outbox.done.append(Done(request_id, "refused", hint=self._me))
        else:
            self._held.append((payload, request_id))
            self._held_bytes += len(payload)

    def seal(self, core: Core, now: Ns, payload: bytes, request_id: RequestId) -> None:
        """Propose the Seal entry that ends the epoch, and start holding back new batches."""
        self._seal = request_id
        self._proposed[request_id] = None
        core.seal(now, payload, request_id)

    def read(self, core: Core, now: Ns, request_id: RequestId) -> None:
        self._reading[request_id] = None
        core.read(now, request_id)

    def read_for(self, core: Core | None, now: Ns, nid: Nid, number: int) -> None:
        """Handle a learner's request for a read index.

        The request is rejected if this node is not the leader.
        """
        if core is None or core.status.role != "leader":
            self._outbox.send(nid, IndexAt(self._lineage, number, index=_REJECTED))
            return

        self._last_learner_read_id += 1
        request_id = self._last_learner_read_id
        self._learner_reads[request_id] = (nid, number)
        self.read(core, now, request_id)

    # Results

    def take_results(self, core: Core, now: Ns, done: tuple[Done, ...]) -> tuple[Done, ...]:
        """Stop tracking the completed proposals, and return their results.

        The result of the empty entry that starts an epoch is omitted, because the driver did not
        propose that entry.
        """
        # This is a shortcut for the usual case of a single ordinary result.
        if len(done) == 1 and done[0].request_id != OPENING_ENTRY and self._seal is None:
            del self._proposed[done[0].request_id]
            return done

        results: list[Done] = []
        has_seal_failed = False
        for result in done:
            if result.request_id == OPENING_ENTRY:
                continue
            del self._proposed[result.request_id]
            if result.request_id == self._seal and result.what != "committed":
                has_seal_failed = True
            results.append(result)

        if has_seal_failed:
            # The epoch continues, so the same core gets the held-back batches and needs no hint.
            self._release_held(core, now, hint=0)
        return tuple(results)

    def confirmed(self, reads: tuple[tuple[RequestId, Index], ...]) -> None:
        """Record the reads that the core has confirmed.

        If a read was made on behalf of a learner, send the read index to that learner.
        """
        for request_id, index in reads:
            del self._reading[request_id]
            if request_id in self._learner_reads:
                nid, number = self._learner_reads.pop(request_id)
                self._outbox.send(nid, IndexAt(self._lineage, number, index))
            else:
                self._confirmed.append((request_id, index))

    def confirmed_by_leader(self, request_id: RequestId, index: Index) -> None:
        self._confirmed.append((request_id, index))

    def failed(self, reads: tuple[RequestId, ...]) -> tuple[RequestId, ...]:
        """Handle reads that the core could not confirm, and return the ids of the local reads.

        If a read was made on behalf of a learner, send a rejection to that learner.
        """
        local_reads: list[RequestId] = []
        for request_id in reads:
            del self._reading[request_id]
            if request_id in self._learner_reads:
                nid, number = self._learner_reads.pop(request_id)
                self._outbox.send(nid, IndexAt(self._lineage, number, index=_REJECTED))
            else:
                local_reads.append(request_id)
        return tuple(local_reads)

    def take_reads(self, delivered: Index) -> tuple[tuple[RequestId, Index], ...]:
        """Remove and return the confirmed reads whose index is at most ``delivered``."""
        if not self._confirmed:
            return ()

        servable = [
            (request_id, index) for request_id, index in self._confirmed if index <= delivered
        ]
        if servable:
            self._confirmed = [
                (request_id, index) for request_id, index in self._confirmed if index > delivered
            ]
        return tuple(servable)

    # Epoch changes

    def enter_epoch(self, core: Core | None, now: Ns, hint: Nid) -> None:
        """Handle the pending requests when this node moves to a new epoch.

        Proposals in flight are reported with an unknown outcome. Reads and held-back batches are
        passed to the new ``core``, or fail if ``core`` is None.
        """
        self._outbox.done += [Done(request_id, "unknown") for request_id in self._proposed]
        self._proposed.clear()

        if core is None:
            self._outbox.reads_failed += self.failed(tuple(self._reading))
        else:
            for request_id in self._reading:
                core.read(now, request_id)

        self._release_held(core, now, hint)

    def _release_held(self, core: Core | None, now: Ns, hint: Nid) -> None:
        """Propose or reject the batches that were held back during an epoch change."""
        held = self._held
        self._held = []
        self._held_bytes = 0
        self._seal = None
        for payload, request_id in held:
            self.append(core, now, payload, request_id, hint)


class ReadIndexRequests:
    """A learner's pending requests to the leader for a read index.

    A response is valid for a read only if the request was sent after the read arrived, so every
    request has its own number. The numbers start at a random value, so that a response from before
    a restart matches no request.
    """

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
        for number, (request_id, until) in list(self._pending.items()):
            if now < until:
                self.deadline = until
                return
            del self._pending[number]
            self._outbox.reads_failed.append(request_id)
        self.deadline = FOREVER
