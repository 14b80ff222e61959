"""Track the leases of this node's sessions, and report each session as silent or dead.

The node that holds a client's connection owns the session, and detects whether the client is alive.
Pings and renewals therefore bypass the log and only update a timestamp. A session has three states:

1. *Alive*: The node pings the client when it is idle.
2. *Silent*: The connection has broken or the lease has ended. The node reports the silence through
   the log, and tests the provider's port (see ``port_evidence``). A silent session that has no
   instances expires after its grace period without further proof.
3. *Dead*: The port is closed. The node expires the session after its grace period.

A silent session becomes alive only when the client attaches it again. Each time, the session gets a
new *attachment* number, which lets the node and the catalog ignore reports about an earlier one.

The catalog determines which node owns a session. The API handlers call ``track`` and ``untrack``
after their commands are committed, and ``reconciler`` corrects any remaining differences. If the
leader cannot reach this node, the leader also reports the node's sessions as silent.

All times use this node's monotonic clock. If the node stalls, every lease is extended by the length
of the stall, because the node could not receive renewals (Lifeguard, Dadgar et al., DSN 2018).
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from waypost._protocol.native.commands import Command, Expire, Suspect
from waypost._protocol.native.wire import PINGS_PER_LEASE
from waypost._server.registry.sessions.lease_schedule import LeaseSchedule
from waypost._server.registry.sessions.owned_session import (
    SessionConnection,
    SilentState,
    TrackedSession,
    fall_silent,
    idle_limit_ns,
    latest_contact_ns,
)
from waypost._server.registry.sessions.port_evidence import PortState
from waypost.model import Attachment, Record, SessionId

_RETEST_NS_MIN: Final = 1_000_000_000
_RETEST_NS_MAX: Final = 5_000_000_000
"""The bounds of the interval between the port tests of a silent session.

Within these bounds, the interval is 1/8 of the silence so far. Early tests are frequent, because a
dying process may close its port just after its connection. Later tests are rare, so that a long
silence is cheap.
"""


BuildReport = Callable[[SessionId, Attachment, int], Suspect | Expire | None]
"""``catalog.leases.report_of_silence`` for the current catalog.

It takes a session, its attachment and its silence in milliseconds. It returns the command to
propose, or None if there is nothing new to report.
"""


class TrackedSessions:
    """The sessions that this node owns.

    Invariants: Every session has a check scheduled at or before its deadline. Every session that
    differs from the catalog is queued for the reconciler.
    """

    def __init__(self, propose: Callable[[Command], None], build_report: BuildReport) -> None:
        self._build_report = build_report
        self._propose = propose
        self._held: dict[str, TrackedSession] = {}
        """The tracked sessions by id."""
        self._unchecked: list[SessionId] = []
        """The sessions that may differ from the catalog, until ``take_unchecked``."""
        self.schedule = LeaseSchedule(self._held)
        self.test_port: Callable[[TrackedSession], None] | None = None
        """Starts a test that calls ``record_port_test``. If None, a lost connection means death."""

    def __len__(self) -> int:
        return len(self._held)

    def __iter__(self) -> Iterator[TrackedSession]:
        return iter(self._held.values())

    def find(self, session: str) -> TrackedSession | None:
        """Return the session if this node owns it."""
        return self._held.get(session)

    # Starting, renewing and ending leases

    def track(
        self,
        session: str,
        attachment: Attachment,
        *,
        ttl_ms: int,
        grace_ms: int,
        connection: SessionConnection | None,
        now_ns: int,
    ) -> TrackedSession:
        """Start tracking a session on this node, and start the session's lease."""
        tracked = TrackedSession(
            session, attachment, ttl_ms * 1_000_000, grace_ms * 1_000_000, now_ns
        )
        tracked.connection = connection

        previous = self._held.get(session)
        if previous is not None and previous.connection not in (None, connection):
            previous.connection.session_moved()
        if previous is not None and previous.attachment == attachment:
            # This attachment may have been reported as silent before the API handler got here.
            # Keep that state, because only a new attachment ends a silence.
            tracked.silent = previous.silent

        self._held[session] = tracked
        self._unchecked.append(session)  # A later log entry may already have changed the session.

        first_check_after_ns = min(tracked.ttl_ns // PINGS_PER_LEASE, idle_limit_ns(tracked))
        self.schedule.check_at(tracked, tracked.last_contact_ns + first_check_after_ns)
        return tracked

    def renew(self, tracked: TrackedSession, now_ns: int, origin: str = "") -> None:
        """Restart a lease at the client's request.

        ``origin`` is the client's address. It is stored if it is unknown, as after a restart.
        """
        tracked.origin = tracked.origin or origin
        tracked.last_contact_ns = now_ns

    def untrack(self, session: str) -> None:
        """Stop tracking a session that an API handler has ended at the client's request."""
        self._held.pop(session, None)
        self._unchecked.append(session)  # A later log entry may have attached it again.

    def untrack_and_notify(self, session: str) -> None:
        """Stop tracking a session that the catalog no longer assigns to this node."""
        tracked = self._held.pop(session, None)
        if tracked is not None and tracked.connection is not None:
            tracked.connection.session_moved()

    def untrack_expired(self, session: str, attachment: Attachment) -> None:
        """Stop tracking a session after its ``Expire`` is committed, and notify its connection."""
        tracked = self._held.get(session)
        if tracked is not None and tracked.attachment == attachment:
            del self._held[session]
            if tracked.connection is not None:
                tracked.connection.session_expired()

    def notify_superseded(self, record: Record, by: int) -> None:
        """Notify the client that registered an instance that a new registration has replaced it."""
        tracked = self._held.get(record.session)
        if tracked is not None and tracked.connection is not None:
            tracked.connection.superseded(record, by)

    # The queue for the reconciler

    def mark_unchecked(self, sessions: Iterable[SessionId]) -> None:
        """Queue sessions that a log entry has attached or ended."""
        self._unchecked.extend(sessions)

    def take_unchecked(self) -> list[SessionId]:
        """Empty the queue and return its sessions, which may include duplicates."""
        unchecked = self._unchecked
        self._unchecked = []
        return unchecked

    # Lost connections and silence

    def begin_grace_period(
        self,
        connection: SessionConnection,
        session: str,
        now_ns: int,
        on_death: Callable[[], None] | None = None,
    ) -> None:
        """Report the session of a broken connection as silent, or as dead without a grace period.

        ``on_death`` is called as soon as the provider's port is known to be closed.
        """
        tracked = self._held.get(session)
        if tracked is None or tracked.connection is not connection:
            return  # Ignore the disconnect, because this connection no longer owns the session.

        # A clean close comes from the client, so it counts as contact. A reset does not, because it
        # can come from a firewall or from the new owner of the client's address.
        tracked.last_contact_ns = latest_contact_ns(tracked) if connection.was_reset else now_ns
        tracked.connection = None

        until_ns = now_ns + min(tracked.grace_ns, tracked.ttl_ns)
        # Without a port test or a grace period, the lost connection alone counts as death.
        is_dead = self.test_port is None or tracked.grace_ns == 0
        tracked.silent = SilentState(
            may_be_filtered=connection.was_reset,  # A firewall may also reject the port tests.
            is_dead=is_dead,
            grace_until_ns=until_ns,
            on_death=on_death,
        )
        self._check(tracked, now_ns)

    def record_port_test(
        self, tracked: TrackedSession, host: str, state: PortState, now_ns: int
    ) -> None:
        """Record the state of a provider's port, and end the session if the provider has died."""
        silent = tracked.silent
        if self._held.get(tracked.id) is not tracked or silent is None or silent.is_dead:
            return

        if silent.shows_death(host, state, now_ns):
            self.schedule.check_at(tracked, max(now_ns, silent.grace_until_ns))
            if silent.on_death is not None:
                silent.on_death()

    def forget_connection(self, connection: SessionConnection, session: str) -> None:
        """Forget a connection that this node has closed. The session's lease keeps running."""
        tracked = self._held.get(session)
        if tracked is not None and tracked.connection is connection:
            tracked.last_contact_ns = latest_contact_ns(tracked)
            tracked.connection = None

    # Outages of this node

    def extend_all(self, for_ns: int, now_ns: int) -> None:
        """Extend every lease by the time for which the event loop was blocked.

        The node could not receive renewals during that time.
        """
        for tracked in self._held.values():
            tracked.last_contact_ns = min(now_ns, latest_contact_ns(tracked) + for_ns)
            if tracked.silent is not None:
                tracked.silent.grace_until_ns += for_ns

    def renew_all(self, now_ns: int) -> None:
        """Restart all leases after a period in which clients could not renew them.

        A silent session gets a full lease as its grace period, so that its client can reconnect.
        """
        for tracked in self._held.values():
            tracked.last_contact_ns = now_ns
            if tracked.silent is not None:
                tracked.silent.grace_until_ns = now_ns + tracked.ttl_ns
                self.schedule.check_at(tracked, tracked.silent.grace_until_ns)

    # Checking the leases

    def tick(self, now_ns: int) -> None:
        """Ping idle clients, and report the sessions that are silent or dead."""
        for tracked in self.schedule.pop_due(now_ns):
            self._check(tracked, now_ns)

    def _check(self, tracked: TrackedSession, now_ns: int) -> None:
        """Check one session. A report that was not committed is repeated at the next check."""
        tracked.last_contact_ns = latest_contact_ns(tracked)
        idle_ns = now_ns - tracked.last_contact_ns
        limit_ns = idle_limit_ns(tracked)
        if tracked.silent is not None or idle_ns >= limit_ns:
            self._check_silent(tracked, idle_ns, now_ns)
            return

        ping_interval_ns = tracked.ttl_ns // PINGS_PER_LEASE
        if tracked.connection is not None and idle_ns >= ping_interval_ns:
            tracked.connection.ping()
        # Pings are due at whole multiples of the interval after the last contact.
        next_ping_ns = (idle_ns // ping_interval_ns + 1) * ping_interval_ns
        self.schedule.check_at(tracked, tracked.last_contact_ns + min(next_ping_ns, limit_ns))

    def _check_silent(self, tracked: TrackedSession, idle_ns: int, now_ns: int) -> None:
        """End a silent session if its provider is dead. Otherwise, report it and test its port."""
        silent = fall_silent(tracked)
        retest_ns = min(max(idle_ns // 8, _RETEST_NS_MIN), _RETEST_NS_MAX)
        due_ns = now_ns + retest_ns
        is_in_grace = now_ns < silent.grace_until_ns
        if is_in_grace:
            due_ns = min(due_ns, silent.grace_until_ns)
        self.schedule.check_at(tracked, due_ns)

        if silent.is_dead and not is_in_grace:
            has_lease_ended = idle_ns >= idle_limit_ns(tracked)
            why = "lease expired: its port is closed" if has_lease_ended else "connection lost"
            self._propose(Expire(tracked.id, tracked.attachment, why))
            return

        command = self._build_report(tracked.id, tracked.attachment, idle_ns // 1_000_000)
        # For a session without instances, the command is ``Expire``, which must not come early.
        is_early_expiry = is_in_grace and isinstance(command, Expire)
        if command is not None and not is_early_expiry:
            self._propose(command)

        if self.test_port is not None and not silent.is_dead:
            self.test_port(tracked)
