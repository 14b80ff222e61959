"""Track the proposals and reads that an ``ExternalCore`` passes to an external log, such as etcd.

Each request gets a number. It is in the outbox until the log's adapter takes it, and pending until
``settle`` reports its result.

Every epoch starts with an empty batch, the *opening entry*. Any member may propose this entry, so a
member's proposal is refused if the log already has it.
"""

import msgspec

from waypost._consensus.core.contract import (
    FOREVER,
    KIND_BATCH,
    Done,
    Index,
    Nid,
    Ns,
    Outcome,
    RequestId,
)
from waypost._consensus.core.log import Log
from waypost._consensus.core.settings import Settings
from waypost.errors import WaypostError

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


class ExternalRequests:
    """The requests of one member, and the results that its core has not collected yet."""

    def __init__(self, me: Nid, log: Log, first: Index, settings: Settings) -> None:
        """``log`` is the local copy of the log, and ``first`` is the index of the opening entry."""
        self._me = me
        self._log = log
        self._first = first
        self._settings = settings
        self.has_space = True
        """False while the disk is full, so that proposals are refused."""

        self._last_number = 0
        self._outbox: list[ExternalRequest] = []
        self._pending: dict[int, _PendingRequest] = {}  # Ordered from oldest to newest.
        self._pending_bytes = 0
        self.opening_number = 0
        """The number of the pending request for the opening entry, or 0 if there is none."""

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
