"""The client connections of a simulated node: a client whose session has moved must be told.

This runs the shipped ``Liveness``.  When an attach to this node is applied, a connection is opened,
as a door would do.  Connected clients are heard from all the time.  Now and then a connection
breaks, and its client does not reconnect by itself.
"""

from collections.abc import Callable

from simulator.marks import Marks
from simulator.violation import Violation
from waypost._consensus.core.contract import Ns
from waypost._server.catalog.state import Applied
from waypost._server.registry.sessions.liveness import Liveness, SessionOwner
from waypost.model import Attachment, Record, SessionId

BREAKS = 0.02
"""The probability that a connection breaks in one round."""


class SimulatedConnection:
    """One connection.  It stays open until it is told that its session is gone."""

    def __init__(self, node: SessionOwner, session: SessionId, attachment: Attachment) -> None:
        self.session = session
        self.attachment = attachment
        self.is_told = False
        self._node = node

    @property
    def heard_ns(self) -> Ns:
        """The present time: a connected client is always heard from."""
        return self._node.now_ns()

    def ping(self) -> None:
        """Do nothing: there is no client to ping."""

    def session_moved(self) -> None:
        """Its session is attached elsewhere now."""
        self.is_told = True

    def session_expired(self) -> None:
        """Its session has expired."""
        self.is_told = True

    def superseded(self, record: Record, by: int) -> None:
        """Another session took over an instance of its session."""


class SimulatedConnections:
    """The client connections of one process."""

    def __init__(self, node: SessionOwner, draw: Callable[[], float], marks: Marks) -> None:
        self.liveness = Liveness(node)
        self._node = node
        self._draw = draw
        self._marks = marks
        self._open: list[SimulatedConnection] = []

    def applied(self, applied: Applied) -> None:
        """Open a connection for each session that an entry has attached to this node."""
        node, sessions = self._node, self.liveness.sessions
        self.liveness.applied(applied)
        for session_id in applied.reattached:
            session = node.catalog.sessions.find(session_id)
            if session is not None and session.node == node.name:
                connection = SimulatedConnection(node, session_id, session.attachment)
                self._open.append(connection)
                sessions.attached(
                    session_id,
                    session.attachment,
                    ttl_ms=session.ttl_ms,
                    grace_ms=session.grace_ms,
                    connection=connection,
                    now_ns=node.now_ns(),
                )

    def tick(self) -> None:
        """Do what is due.  Then every connection whose session has moved must have been told."""
        now = self._node.now_ns()
        self.liveness.tick(now)
        still_open = [connection for connection in self._open if not connection.is_told]
        self._marks.hit("session moved", len(self._open) - len(still_open))
        self._open = still_open
        for connection in still_open:
            session = self._node.catalog.sessions.find(connection.session)
            if session is not None and session.attachment != connection.attachment:
                raise Violation(
                    "told",
                    f"{self._node.name} has not told a connection that its session {session.id} "
                    f"is attached to {session.node} now",
                )
        if still_open and self._draw() < BREAKS:
            self._marks.hit("connection broke")
            broken = still_open.pop(int(self._draw() * len(still_open)))
            self.liveness.sessions.disconnected(broken, broken.session, now)
