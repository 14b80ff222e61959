"""Track the leases of this node's sessions, and report each session as silent or dead.

The node that holds a client's connection owns the session, and detects whether the client is alive.
Pings and renewals therefore bypass the log and only update a timestamp. A session has three states:

1. *Alive*: The node pings the client when it is idle.
2. *Silent*: The connection has broken or the lease has ended. The node reports the silence through
   the log, and tests the provider's port (see ``port_evidence``).
3. *Dead*: The port is closed. The node expires the session after its grace period.

A silent session becomes alive only when the client attaches it again. Each time, the session gets a
new *attachment* number, which lets the node and the catalog ignore reports about an earlier one.

The catalog determines which node owns a session. To *reconcile* a session is to start or stop
tracking it here, as the catalog requires. A connection is notified when it loses its session.

All times use this node's monotonic clock. If the node stalls, every lease is extended by the length
of the stall, because the node could not receive renewals (Lifeguard, Dadgar et al., DSN 2018).
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from waypost._protocol.native.commands import Command, Expire, Suspect
from waypost._protocol.native.wire import PINGS_PER_LEASE
from waypost._server.catalog.tables.sessions import Session
from waypost._server.registry.sessions.lease_schedule import LeaseSchedule
from waypost._server.registry.sessions.owned_session import (
    OwnedSession,
    SessionConnection,
    SilentState,
    fall_silent,
    idle_limit_ns,
    latest_contact_ns,
)
from waypost._server.registry.sessions.port_evidence import PortState
from waypost.model import Attachment, Record, SessionId

API_RESPONSE_NS: Final = 1_000_000_000
"""How long to wait before updating a tracked session to match a change in the catalog.

The API handler that attached or ended the session normally updates the session much sooner. The
delayed update is only a fallback.
"""
_RETEST_NS_MIN: Final = 1_000_000_000
_RETEST_NS_MAX: Final = 5_000_000_000
"""The bounds of the interval between the port tests of a silent session.

Within these bounds, the interval is 1/8 of the silence so far. Early tests are frequent, because a
dying process may close its port just after its connection. Later tests are rare, so that a long
silence is cheap.
"""


Report = Callable[[SessionId, Attachment, int], Suspect | Expire | None]
"""``catalog.leases.report_of_silence`` for the current catalog.

It takes a session, its attachment and its silence in milliseconds. It returns the command to
propose, or None if there is nothing new to report.
"""
Find = Callable[[SessionId], Session | None]
"""A function that looks up a session in the catalog by id."""


class OwnedSessions:
    """The sessions that this node owns.

    Invariants: Every session has a check scheduled at or before its deadline. Every session that
    differs from the catalog is queued for reconciliation.
    """

    def __init__(self, me: str, propose: Callable[[Command], None], report: Report) -> None:
        self._me = me
        self._report = report
        self._propose = propose
        self._held: dict[str, OwnedSession] = {}
        """The tracked sessions by id."""
        self._unchecked: list[SessionId] = []
        """The sessions that the next ``reconcile_changed`` compares with the catalog."""
        self._delayed: deque[tuple[int, SessionId]] = deque()
        """A queue of (deadline, session id) pairs for sessions that have recently changed.

        Reconciliation is delayed until the deadline, because an API handler may still be updating
        the session.
        """
        self.schedule = LeaseSchedule(self._held)
        self.test_port: Callable[[OwnedSession], None] | None = None
        """Starts a test that calls ``port_tested``. Without it, a lost connection means death."""

    def __len__(self) -> int:
        return len(self._held)

    def __iter__(self) -> Iterator[OwnedSession]:
        return iter(self._held.values())

    def find(self, session: str) -> OwnedSession | None:
        """Return the session if this node owns it."""
        return self._held.get(session)

    def attached(
        self,
        session: str,
        attachment: Attachment,
        *,
        ttl_ms: int,
        grace_ms: int,
        connection: SessionConnection | None,
        now_ns: int,
    ) -> OwnedSession:
        """Start tracking a session on this node, and start the session's lease."""
        owned = OwnedSession(session, attachment, ttl_ms * 1_000_000, grace_ms * 1_000_000, now_ns)
        owned.connection = connection

        before = self._held.get(session)
        if before is not None and before.connection not in (None, connection):
            before.connection.session_moved()
        if before is not None and before.attachment == attachment:
            # This attachment is already tracked if the leader reported it as silent before the
            # API's handler got here. Keep that state, because only a new attachment ends it.
            owned.silent = before.silent

        self._held[session] = owned
        # Later log entries may already have changed the session. Queue the session, so that the
        # next tick compares it with the catalog.
        self._unchecked.append(session)

        first_check_after_ns = min(owned.ttl_ns // PINGS_PER_LEASE, idle_limit_ns(owned))
        self.schedule.check_at(owned, owned.last_contact_ns + first_check_after_ns)
        return owned

    def renewed(self, owned: OwnedSession, now_ns: int, origin: str = "") -> None:
        """Record an explicit renewal, which also restores the origin after a restart."""
        owned.origin = owned.origin or origin
        owned.last_contact_ns = now_ns

    def ended(self, session: str) -> None:
        """Stop tracking a session that has ended or moved to another node."""
        self._held.pop(session, None)
        self._unchecked.append(session)  # A later log entry may have attached it again.

    def superseded(self, record: Record, by: int) -> None:
        """Notify the client that registered an instance that a new registration has replaced it."""
        owned = self._held.get(record.session)
        if owned is not None and owned.connection is not None:
            owned.connection.superseded(record, by)

    def moved(self, session: str) -> None:
        """Stop tracking a session that has moved or ended, and notify its connection."""
        owned = self._held.pop(session, None)
        if owned is not None and owned.connection is not None:
            owned.connection.session_moved()

    def expired(self, session: str, attachment: Attachment) -> None:
        """Stop tracking a session that has expired, and notify its connection."""
        owned = self._held.get(session)
        if owned is not None and owned.attachment == attachment:
            del self._held[session]
            if owned.connection is not None:
                owned.connection.session_expired()

    # Following the catalog

    def changed(self, sessions: Iterable[SessionId]) -> None:
        """Queue sessions for reconciliation after a log entry has attached or ended them."""
        self._unchecked.extend(sessions)

    def reconcile_changed(self, find: Find, now_ns: int) -> None:
        """Start or stop tracking each changed session, depending on which node now owns it."""
        changed = self._unchecked
        self._unchecked = []
        for session_id in dict.fromkeys(changed):
            session = find(session_id)
            owned = self._held.get(session_id)
            catalog_attachment = None if session is None else session.attachment
            tracked_attachment = None if owned is None else owned.attachment
            if session is not None and session.node != self._me:
                self.moved(session_id)
            elif catalog_attachment != tracked_attachment:
                # Give the API handler that caused the change time to update the session itself.
                self._delayed.append((now_ns + API_RESPONSE_NS, session_id))

        while self._delayed and self._delayed[0][0] <= now_ns:
            _, session_id = self._delayed.popleft()
            self._reconcile(session_id, find(session_id), now_ns)

    def reconcile(self, find: Find, here: Iterable[Session], now_ns: int) -> None:
        """Make the tracked sessions match the catalog.

        ``here`` contains the sessions that the catalog assigns to this node. Newly tracked sessions
        get a full lease, and sessions that have ended or moved to another node are dropped.
        """
        for session_id in list(self._held):
            self._reconcile(session_id, find(session_id), now_ns)
        for session in here:
            self._reconcile(session.id, session, now_ns)

    def _reconcile(self, session_id: SessionId, session: Session | None, now_ns: int) -> None:
        owned = self._held.get(session_id)
        if session is None or session.node != self._me:
            self.moved(session_id)
        elif owned is None or owned.attachment != session.attachment:
            self.attached(
                session_id,
                session.attachment,
                ttl_ms=session.ttl_ms,
                grace_ms=session.grace_ms,
                connection=None,
                now_ns=now_ns,
            )

    # Lost connections and silence

    def disconnected(
        self,
        connection: SessionConnection,
        session: str,
        now_ns: int,
        on_death: Callable[[], None] | None = None,
    ) -> None:
        """Report the session of a broken connection as silent, or as dead without a grace period.

        ``on_death`` is called as soon as the provider's port is known to be closed.
        """
        owned = self._held.get(session)
        if owned is None or owned.connection is not connection:
            return  # Ignore the disconnect, because this connection no longer owns the session.

        # A reset is no sign of life, because it can come from the new owner of the address.
        owned.last_contact_ns = latest_contact_ns(owned) if connection.was_reset else now_ns
        owned.connection = None

        until_ns = now_ns + min(owned.grace_ns, owned.ttl_ns)
        # Without a port test or a grace period, the lost connection alone counts as death.
        is_dead = self.test_port is None or owned.grace_ns == 0
        owned.silent = SilentState(
            may_be_filtered=connection.was_reset,
            is_dead=is_dead,
            grace_until_ns=until_ns,
            on_death=on_death,
        )
        self._check(owned, now_ns)

    def silenced(self, session: Session, now_ns: int) -> None:
        """Make a client attach again, because the leader has reported its session as silent."""
        owned = self._held.get(session.id)
        has_attached_again = owned is not None and owned.attachment > session.attachment
        if session.node == self._me and not has_attached_again:
            self._reconcile(session.id, session, now_ns)
            fall_silent(self._held[session.id])

    def port_tested(self, owned: OwnedSession, host: str, state: PortState, now_ns: int) -> None:
        """Record the state of a provider's port, and end the session if the provider has died."""
        silent = owned.silent
        if self._held.get(owned.id) is not owned or silent is None or silent.is_dead:
            return

        if silent.shows_death(host, state, now_ns):
            self.schedule.check_at(owned, max(now_ns, silent.grace_until_ns))
            if silent.on_death is not None:
                silent.on_death()

    def dismissed(self, connection: SessionConnection, session: str) -> None:
        """Forget a connection that this node has closed. The session's lease keeps running."""
        owned = self._held.get(session)
        if owned is not None and owned.connection is connection:
            owned.last_contact_ns = latest_contact_ns(owned)
            owned.connection = None

    # Outages of this node

    def stalled(self, for_ns: int, now_ns: int) -> None:
        """Extend every lease by the time for which the event loop was blocked.

        The node could not receive renewals during that time.
        """
        for owned in self._held.values():
            owned.last_contact_ns = min(now_ns, latest_contact_ns(owned) + for_ns)
            if owned.silent is not None:
                owned.silent.grace_until_ns += for_ns

    def renew_all(self, now_ns: int) -> None:
        """Restart all leases after a period in which clients could not renew them."""
        for owned in self._held.values():
            owned.last_contact_ns = now_ns
            if owned.silent is not None:
                owned.silent.grace_until_ns = now_ns + owned.ttl_ns
                self.schedule.check_at(owned, owned.silent.grace_until_ns)

    # Checking the leases

    def tick(self, now_ns: int) -> None:
        """Ping idle clients, and report the sessions that are silent or dead."""
        for owned in self.schedule.pop_due(now_ns):
            self._check(owned, now_ns)

    def _check(self, owned: OwnedSession, now_ns: int) -> None:
        """Check one session. A report that was not committed is repeated at the next check."""
        owned.last_contact_ns = latest_contact_ns(owned)
        idle_ns = now_ns - owned.last_contact_ns
        limit_ns = idle_limit_ns(owned)
        if owned.silent is not None or idle_ns >= limit_ns:
            self._check_silent(owned, idle_ns, now_ns)
            return

        ping_interval_ns = owned.ttl_ns // PINGS_PER_LEASE
        if owned.connection is not None and idle_ns >= ping_interval_ns:
            owned.connection.ping()
        # Pings are due at whole multiples of the interval after the last contact.
        next_ping_ns = (idle_ns // ping_interval_ns + 1) * ping_interval_ns
        self.schedule.check_at(owned, owned.last_contact_ns + min(next_ping_ns, limit_ns))

    def _check_silent(self, owned: OwnedSession, idle_ns: int, now_ns: int) -> None:
        """End a silent session if its provider is dead. Otherwise, report it and test its port."""
        silent = fall_silent(owned)
        retest_ns = min(max(idle_ns // 8, _RETEST_NS_MIN), _RETEST_NS_MAX)
        due_ns = now_ns + retest_ns
        is_in_grace = now_ns < silent.grace_until_ns
        if is_in_grace:
            due_ns = min(due_ns, silent.grace_until_ns)
        self.schedule.check_at(owned, due_ns)

        if silent.is_dead and not is_in_grace:
            has_lease_ended = idle_ns >= idle_limit_ns(owned)
            why = "lease expired: its port is closed" if has_lease_ended else "connection lost"
            self._propose(Expire(owned.id, owned.attachment, why))
            return

        command = self._report(owned.id, owned.attachment, idle_ns // 1_000_000)
        must_wait = is_in_grace and isinstance(command, Expire)
        if command is not None and not must_wait:
            self._propose(command)

        if self.test_port is not None and not silent.is_dead:
            self.test_port(owned)
