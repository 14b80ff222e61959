"""Make the sessions that this node tracks match those that the catalog assigns to it.

Each time a client attaches its session to a node, the session gets a new *attachment* number. The
tracked sessions follow such a change in three steps:

1. A log entry attaches or ends a session in the catalog, which marks the session as unchecked.
2. The API handler that proposed the entry calls ``TrackedSessions.track`` or ``untrack``. Only that
   handler knows the client's connection.
3. ``reconcile_changed`` compares each unchecked session with the catalog. If no handler has removed
   the difference after ``API_RESPONSE_NS``, it updates the tracked session itself.
"""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

from waypost._server.catalog.tables.sessions import Session
from waypost._server.registry.sessions.leases import TrackedSessions
from waypost._server.registry.sessions.owned_session import fall_silent
from waypost.model import SessionId

API_RESPONSE_NS: Final = 1_000_000_000
"""How long to wait for the API handler to update a session. It is normally much faster."""

Find = Callable[[SessionId], Session | None]
"""A function that looks up a session in the catalog by id."""


class Reconciler:
    """Starts and stops tracking sessions on the node named ``me``, as the catalog requires."""

    def __init__(self, me: str, sessions: TrackedSessions) -> None:
        self._me = me
        self._sessions = sessions
        self._delayed: deque[tuple[int, SessionId]] = deque()
        """The (deadline, session id) pairs of the sessions that wait for their API handlers."""

    def reconcile_changed(self, find: Find, now_ns: int) -> None:
        """Compare the unchecked sessions with the catalog, and update those that are overdue."""
        for session_id in dict.fromkeys(self._sessions.take_unchecked()):
            session = find(session_id)
            tracked = self._sessions.find(session_id)
            catalog_attachment = None if session is None else session.attachment
            tracked_attachment = None if tracked is None else tracked.attachment
            if session is not None and session.node != self._me:
                self._sessions.untrack_and_notify(session_id)
            elif catalog_attachment != tracked_attachment:
                self._delayed.append((now_ns + API_RESPONSE_NS, session_id))

        while self._delayed:
            deadline_ns, session_id = self._delayed[0]
            if deadline_ns > now_ns:
                break
            self._delayed.popleft()
            self._reconcile(session_id, find(session_id), now_ns)

    def reconcile_all(self, find: Find, assigned: Iterable[Session], now_ns: int) -> None:
        """Update all sessions at once. ``assigned`` has the catalog's sessions for this node."""
        tracked_ids = [tracked.id for tracked in self._sessions]
        for session_id in tracked_ids:
            self._reconcile(session_id, find(session_id), now_ns)
        for session in assigned:
            self._reconcile(session.id, session, now_ns)

    def adopt_silence(self, session: Session, now_ns: int) -> None:
        """Make a client attach again, because the catalog records its session as silent.

        The report may come from the leader, while this node still has the client's connection.
        """
        tracked = self._sessions.find(session.id)
        has_attached_again = tracked is not None and tracked.attachment > session.attachment
        if session.node != self._me or has_attached_again:
            return

        self._reconcile(session.id, session, now_ns)
        tracked = self._sessions.find(session.id)
        assert tracked is not None, "a session of this node is tracked after it was reconciled"
        fall_silent(tracked)

    def _reconcile(self, session_id: SessionId, session: Session | None, now_ns: int) -> None:
        """Drop a session that has ended or moved, or give a new attachment a full lease."""
        tracked = self._sessions.find(session_id)
        if session is None or session.node != self._me:
            self._sessions.untrack_and_notify(session_id)
        elif tracked is None or tracked.attachment != session.attachment:
            self._sessions.track(
                session_id,
                session.attachment,
                ttl_ms=session.ttl_ms,
                grace_ms=session.grace_ms,
                connection=None,
                now_ns=now_ns,
            )
