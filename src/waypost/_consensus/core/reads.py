"""Linearizable reads without a log entry (ReadIndex, Ongaro's thesis, section 6.4).

A leader may serve a read once it has confirmed that it was still the leader after the read arrived.
Every append carries the number of the latest round, and acks echo it. When a quorum has
acknowledged a round, the node was still the leader at the start of that round. Reads start only one
round at a time, and reads that arrive in the meantime share the next round. Acks for an older round
never confirm a newer round (etcd-io/raft#397).

The read index is the commit index when the read arrived, or the leader's barrier if that is higher.
The *leader's barrier* is the index that a new leader must commit before it serves any read. Until
then, its commit index may be lower than that of an earlier leader.
"""

from collections import deque

import msgspec

from waypost._consensus.core.contract import FOREVER, RequestId
from waypost._consensus.core.entry import Index, Nid, Ns


class _Round(msgspec.Struct, frozen=True, gc=False):
    """A heartbeat round, with the time and the commit index at its start."""

    number: int
    began: Ns
    commit: Index


class _WaitingRead(msgspec.Struct, frozen=True, gc=False):
    """A read that may be served at ``index`` once a quorum has acknowledged ``round``."""

    round: int
    requester: Nid
    request_id: int
    index: Index


class ReadRounds:
    """Tracks a leader's heartbeat rounds and the reads that are waiting for a round to complete."""

    __slots__ = (
        "_unconfirmed_rounds",
        "_waiting",
        "confirmed",
        "confirmed_at",
        "confirmed_commit",
        "newest",
    )

    def __init__(self) -> None:
        self.newest = 0  # The number of the latest round that has started.
        self.confirmed = 0  # The number of the latest round that a quorum has acknowledged.

        # The start of the latest heartbeat round that a quorum acknowledged, or 0 if none.
        self.confirmed_at: Ns = 0

        self.confirmed_commit: Index = 0  # The commit index at the time `confirmed_at`.
        self._unconfirmed_rounds: deque[_Round] = deque()  # The rounds after ``confirmed``.
        self._waiting: deque[_WaitingRead] = deque()

    @property
    def is_idle(self) -> bool:
        """True if a quorum has acknowledged the latest heartbeat round."""
        return self.confirmed == self.newest

    @property
    def is_wanted(self) -> bool:
        """True if a read is waiting for a heartbeat round that has not started yet."""
        return bool(self._waiting) and self._waiting[-1].round > self.newest

    def __len__(self) -> int:
        return len(self._waiting)

    def begin(self, now: Ns, commit: Index) -> None:
        self.newest += 1
        self._unconfirmed_rounds.append(_Round(self.newest, now, commit))

    def read(self, requester: Nid, request_id: int, index: Index) -> None:
        """Queue a read until a quorum acknowledges the next heartbeat round."""
        self._waiting.append(_WaitingRead(self.newest + 1, requester, request_id, index))

    def confirm(self, round_: int) -> None:
        assert round_ <= self.newest, f"Round {round_} is beyond the latest round {self.newest}."
        self.confirmed = max(self.confirmed, round_)

        while self._unconfirmed_rounds and self._unconfirmed_rounds[0].number <= round_:
            finished = self._unconfirmed_rounds.popleft()
            self.confirmed_at = finished.began
            self.confirmed_commit = finished.commit

    def take(self, barrier: Index, commit: Index) -> list[tuple[Nid, int, Index]]:
        """Remove and return the confirmed reads as (requester, request id, index) tuples.

        No read is returned until ``commit`` has reached the leader's ``barrier``.
        """
        waiting = self._waiting
        if not waiting or commit < barrier:
            return []

        confirmed: list[tuple[Nid, int, Index]] = []
        while waiting and waiting[0].round <= self.confirmed:
            read = waiting.popleft()
            confirmed.append((read.requester, read.request_id, max(read.index, barrier)))
        return confirmed

    def give_up(self) -> list[tuple[Nid, int]]:
        waiting = [(read.requester, read.request_id) for read in self._waiting]
        self._waiting.clear()
        return waiting


class FollowerReads:
    """Batches a follower's reads, so that only one read index request is in flight at a time.

    Responses to earlier requests are ignored. Those requests were sent before the current reads
    arrived, so the returned index could be stale. Request numbers start at a random value, so that
    responses to requests from before a restart are also ignored.
    """

    __slots__ = ("_in_flight", "_number", "_queued", "until")

    def __init__(self, first_number: int) -> None:
        self._number = first_number
        self._in_flight: list[RequestId] = []  # Reads covered by the request in flight.
        self._queued: list[RequestId] = []  # Reads waiting for the next request.
        self.until: Ns = FOREVER  # When the request in flight times out.

    def __len__(self) -> int:
        return len(self._in_flight) + len(self._queued)

    def read(self, request_id: RequestId) -> None:
        self._queued.append(request_id)

    def next(self, until: Ns) -> int:
        """Start a read index request for the queued reads, and return the request number.

        Return 0 if no reads are queued or another request is still in flight.
        """
        if self._in_flight or not self._queued:
            return 0

        self._in_flight = self._queued
        self._queued = []
        self._number += 1
        self.until = until
        return self._number

    def take_confirmed(self, number: int) -> list[RequestId]:
        """Remove and return the reads covered by request ``number``.

        Return an empty list if ``number`` is not the current request.
        """
        if number != self._number:
            return []

        requested = self._in_flight
        self._in_flight = []
        self.until = FOREVER
        return requested

    def give_up(self) -> list[RequestId]:
        waiting = self._in_flight + self._queued
        self._in_flight = []
        self._queued = []
        self.until = FOREVER
        return waiting


class Freshness:
    """Tracks the time as of which the state machine is known to be up to date.

    ``offer`` records a sample, which is the commit index at a point in time. Once that index is
    applied, ``at`` advances to the time of the sample. New samples are ignored while an earlier
    sample is pending. Otherwise, under constant load, the applied index would never catch up with
    the latest sample. A snapshot counts as applied only once it is loaded, which may take seconds.
    """

    __slots__ = ("_applied", "_sample_commit", "_sample_time", "at")

    def __init__(self) -> None:
        self.at: Ns = 0  # When the state machine was last known to be up to date, or 0 if unknown.
        self._applied: Index = 0
        self._sample_time: Ns = 0  # The time of the pending sample, or 0 if no sample is pending.
        self._sample_commit: Index = 0

    def offer(self, timestamp: Ns, commit: Index) -> None:
        """Record that the commit index was at most ``commit`` at time ``timestamp``."""
        if commit <= self._applied:
            self.at = max(self.at, timestamp)
        elif not self._sample_time:
            self._sample_time = timestamp
            self._sample_commit = commit

    def applied(self, index: Index) -> None:
        self._applied = index
        if self._sample_time and index >= self._sample_commit:
            self.at = max(self.at, self._sample_time)
            self._sample_time = 0
