"""Simulated client connections, which must be notified when their session moves.

This module runs the production ``Liveness`` code. A connection opens when a session is attached to
this node, and connected clients count as alive, except in the ``silence`` fault. Connections
occasionally break and are not reopened.
"""

from collections.abc import Callable

from simulator.marks import Marks
from simulator.silence import SILENT, SILENT_FOR, check_not_evicted
from simulator.violation import Violation
from waypost._consensus.core.contract import Ns
from waypost._server.catalog.state import Applied
from waypost._server.registry.sessions.liveness import Liveness
from waypost._server.registry.writes.replica import Replica
from waypost.model import Attachment, Record, SessionId

BREAKS = 0.02
"""The probability per tick that a connection breaks. It is low so that sessions can move first."""


class SimulatedConnection:
    """A connection that stays open until it is notified that its session is gone."""

    def __init__(self, clock: Callable[[], Ns], session: SessionId, attachment: Attachment) -> None:
        self.session = session
        self.attachment = attachment
        self.is_notified = self.was_reset = False
        self._clock = clock
        self._opened = clock()

    @property
    def last_contact_ns(self) -> Ns:
        """The current time, because a connected client counts as alive unless it is silenced."""
        now = self._clock()
        is_silent = self.session.startswith(SILENT) and now < self._opened + SILENT_FOR
        return self._opened if is_silent else now

    def ping(self) -> None:
        """Do nothing, because there is no real client to ping."""

    def session_moved(self) -> None:
        """Record that the session has moved to another connection."""
        self.is_notified = True

    def session_expired(self) -> None:
        """Record that the session has expired."""
        self.is_notified = True

    def superseded(self, record: Record, by: int) -> None:
        """Ignore that another session has taken over one of this session's instances."""


class SimulatedConnections:
    """The client connections of one process."""

    def __init__(
        self,
        name: str,
        liveness: Liveness,
        replica: Replica,
        clock: Callable[[], Ns],
        random: Callable[[], float],
        marks: Marks,
    ) -> None:
        self.liveness = liveness
        self._name, self._replica, self._clock = name, replica, clock
        self._random = random
        self._marks = marks
        self._open: list[SimulatedConnection] = []

    def applied(self, applied: Applied) -> None:
        """Open a connection for each session that an entry has attached to this node."""
        sessions = self.liveness.sessions
        self.liveness.on_applied(applied)
        check_not_evicted(applied, self._replica.catalog)
        if any(report.session.startswith(SILENT) for report in applied.suspected):
            self._marks.hit("silent provider kept")
        for session_id in applied.reattached:
            session = self._replica.catalog.sessions.find(session_id)
            if session is not None and session.node == self._name:
                connection = SimulatedConnection(self._clock, session_id, session.attachment)
                self._open.append(connection)
                sessions.track(
                    session_id,
                    session.attachment,
                    ttl_ms=session.ttl_ms,
                    grace_ms=session.grace_ms,
                    connection=connection,
                    now_ns=self._clock(),
                )

    def tick(self) -> None:
        """Run the liveness timers, then check that connections of moved sessions were notified."""
        now = self._clock()
        self.liveness.tick(now)
        still_open = [connection for connection in self._open if not connection.is_notified]
        self._marks.hit("session moved", len(self._open) - len(still_open))
        self._open = still_open
        for connection in still_open:
            session = self._replica.catalog.sessions.find(connection.session)
            if session is not None and session.attachment != connection.attachment:
                raise Violation(
                    "session",
                    f"Node {self._name} did not notify a connection that its session "
                    f"{session.id} has moved to {session.node}.",
                )
        breakable = [each for each in still_open if not each.session.startswith(SILENT)]
        if breakable and self._random() < BREAKS:
            self._marks.hit("connection broke")
            broken = breakable[int(self._random() * len(breakable))]
            still_open.remove(broken)
            self.liveness.sessions.begin_grace_period(broken, broken.session, now)
