"""Schedule the next lease check of each session that this node owns.

The checks are kept in a heap that is ordered by time. Rescheduling a check adds an entry, and
leaves the old entry in the heap. An entry is *stale*, and is skipped, if its time or its attachment
number no longer matches the session.
"""

import heapq
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from waypost._consensus.core.contract import FOREVER
from waypost._server.registry.sessions.owned_session import (
    TrackedSession,
)
from waypost.model import Attachment, SessionId

_STALE_MAX: Final = 1_024
"""The number of extra stale entries that are allowed before the heap is rebuilt.

This allowance prevents frequent rebuilds of a small heap.
"""

_Entry = tuple[int, int, SessionId, Attachment]
"""A scheduled check, as (due time, sequence number, session id, attachment)."""


class LeaseSchedule:
    """The times at which the sessions are checked next."""

    def __init__(self, sessions: Mapping[SessionId, TrackedSession]) -> None:
        self._sessions = sessions
        """The sessions that the node owns, which ``TrackedSessions`` keeps current."""
        self._heap: list[_Entry] = []
        self._sequence = 0
        """The number of entries so far, which orders the entries that have the same due time."""
        self.on_due: Callable[[int], None] = lambda _: None
        """Receives ``next_due_ns`` whenever a new entry is the earliest one."""

    @property
    def next_due_ns(self) -> int:
        """The time of the earliest entry."""
        return self._heap[0][0] if self._heap else FOREVER

    def check_at(self, tracked: TrackedSession, due_ns: int) -> None:
        """Schedule a session's next check, in place of its earlier one."""
        self._sequence += 1
        tracked.due_ns = due_ns
        heapq.heappush(self._heap, (due_ns, self._sequence, tracked.id, tracked.attachment))

        earliest_ns = self._heap[0][0]
        if earliest_ns == due_ns:
            self.on_due(due_ns)
        if len(self._heap) > 4 * len(self._sessions) + _STALE_MAX:
            self._forget_stale()

    def pop_due(self, now_ns: int) -> Iterator[TrackedSession]:
        """Remove the entries that are due, and yield the session of each one that is not stale."""
        while self._heap and self._heap[0][0] <= now_ns:
            due_ns, _, session, attachment = heapq.heappop(self._heap)
            tracked = self._sessions.get(session)
            if tracked is not None and (tracked.attachment, tracked.due_ns) == (attachment, due_ns):
                yield tracked

    def _forget_stale(self) -> None:
        """Remove the heap entries of sessions that have ended or were reattached.

        Without this cleanup, each stale entry would stay in the heap until its deadline, which can
        be up to a day later.
        """
        current: list[_Entry] = []
        for entry in self._heap:
            _, _, session, attachment = entry
            tracked = self._sessions.get(session)
            if tracked is not None and tracked.attachment == attachment:
                current.append(entry)

        self._heap = current
        heapq.heapify(self._heap)
