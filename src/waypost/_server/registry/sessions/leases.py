"""Track the leases of this node's sessions, and report each session as suspect or dead.

The node that holds a client's connection detects whether the client is alive. Pings and renewals
therefore bypass the log and only update a timestamp. A session has three states:

1. Alive: The node pings the client when it is idle.
2. Suspect: The connection has broken or the lease has ended. The node reports the silence through
   the log, and tests the provider's port (see ``port_evidence``). A suspect session that has no
   instances expires after its grace period without further proof.
3. Dead: The port is closed. The node expires the session after its grace period.

A suspect session becomes alive only when the client attaches it again.

The catalog determines which node has a session, and the tracked sessions follow it in three steps:

1. A log entry attaches or ends a session in the catalog, which marks the session as unchecked.
2. The API handler that proposed the entry calls ``TrackedSessions.track`` or ``untrack``. Only that
   handler knows the client's connection.
3. The ``Reconciler`` compares each unchecked session with the catalog. If no handler has removed
   the difference after ``API_RESPONSE_NS``, it updates the tracked session itself.

All times use this node's monotonic clock. If the node stalls, every lease is extended by the length
of the stall, because the node could not receive renewals (Lifeguard, Dadgar et al., DSN 2018).
"""

import heapq
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final, NamedTuple, Protocol

from waypost._base.protocol.native.commands import Command, Expire, Suspect
from waypost._base.protocol.native.wire import PINGS_PER_LEASE
from waypost._consensus.core.contract import FOREVER
from waypost._server.catalog.tables.sessions import LEASE_PREFIX, Session
from waypost._server.registry.sessions.port_evidence import PortEvidence, PortState
from waypost.model import Attachment, Record, SessionId

# The number of extra stale entries that are allowed before the heap is rebuilt. This allowance
# prevents frequent rebuilds of a small heap.
_STALE_MAX: Final = 1_024

# A scheduled check, as (due time, sequence number, session id, attachment).
_Entry = tuple[int, int, SessionId, Attachment]

# The bounds of the interval between the port tests of a suspect session. Within these bounds, the
# interval is 1/8 of the silence so far. Early tests are frequent, because a dying process may close
# its port just after its connection. Later tests are rare, so that a long silence is cheap.
_RETEST_NS_MIN: Final = 1_000_000_000
_RETEST_NS_MAX: Final = 5_000_000_000


# The catalog's `report_of_silence`. It takes a session, its attachment and its silence in
# milliseconds. It returns the command to propose, or None if there is nothing new to report.
BuildReport = Callable[[SessionId, Attachment, int], Suspect | Expire | None]

# How long to wait for the API handler to update a session. It is normally much faster.
API_RESPONSE_NS: Final = 1_000_000_000

Find = Callable[[SessionId], Session | None]


class SessionConnection(Protocol):
    """A client connection that keeps a session alive."""

    @property
    def last_contact_ns(self) -> int:
        """The time at which data was last received from the client."""
        ...

    @property
    def was_reset(self) -> bool:
        """Whether the connection has ended with an error, instead of being closed by the client."""
        ...

    def ping(self) -> None:
        """Send a ping to the client, which must respond to keep its session alive."""
        ...

    def session_moved(self) -> None:
        """Notify the connection that another connection has taken over its session."""
        ...

    def session_expired(self) -> None:
        """Notify the connection that its client has been silent for a whole lease."""
        ...

    def superseded(self, record: Record, by: int) -> None:
        """Notify the client that a new registration has replaced one of its instances.

        ``by`` is the incarnation of the new registration, and may equal the incarnation of
        ``record``.
        """
        ...


class SuspectState(PortEvidence):
    """The grace period of a suspect session, and the results of the tests of its port."""

    grace_until_ns: int = 0  # The time before which the session does not end.
    # Called as soon as a test shows that the provider is dead.
    on_death: Callable[[], None] | None = None


class Confirmation(NamedTuple):
    """A request about a native lock that this node has confirmed."""

    arrived_ns: int
    presence: int  # The result of `Engine.presence`.


class TrackedSession:
    """The lease state of a session that is attached to this node."""

    __slots__ = (
        "attachment",
        "confirmed",
        "connection",
        "due_ns",
        "grace_ns",
        "id",
        "last_contact_ns",
        "origin",
        "suspect",
        "ttl_ns",
    )

    def __init__(
        self, session: str, attachment: Attachment, ttl_ns: int, grace_ns: int, now_ns: int
    ) -> None:
        self.id = session
        self.attachment = attachment
        self.ttl_ns = ttl_ns
        # How long the session outlives a broken connection. For a lease that is renewed by
        # requests, it is the idle time after which the session becomes suspect (see
        # `idle_limit_ns`).
        self.grace_ns = grace_ns
        self.last_contact_ns = now_ns
        self.due_ns = now_ns  # The time of the next check (see `LeaseSchedule`).
        self.connection: SessionConnection | None = None

        # The state of the silence, or None while the session is not suspect.
        self.suspect: SuspectState | None = None

        self.origin = ""  # The client's address, which determines the addresses that may be tested.
        self.confirmed: Confirmation | None = None  # The latest one, for a native lock's lease.


def mark_suspect(tracked: TrackedSession) -> SuspectState:
    """Mark a session as suspect, and close its connection.

    The catalog may evict some instances of a suspect session. The client notices that only when it
    attaches again, and closing the connection makes it do so.
    """
    connection = tracked.connection
    tracked.connection = None
    if tracked.suspect is None:
        # If the client is silent on an open connection, a firewall may be blocking its packets.
        tracked.suspect = SuspectState(may_be_filtered=connection is not None)
    suspect = tracked.suspect

    if connection is not None:
        connection.session_expired()
    return suspect


def idle_limit_ns(tracked: TrackedSession) -> int:
    """Return how long a session may be idle before it becomes suspect.

    That is normally its TTL. A lease that is renewed by requests may have a shorter grace period,
    after which its instance becomes suspect.
    """
    if 0 < tracked.grace_ns < tracked.ttl_ns:
        is_renewed_by_requests = tracked.id.startswith(LEASE_PREFIX)
        if is_renewed_by_requests:
            return tracked.grace_ns
    return tracked.ttl_ns


def latest_contact_ns(tracked: TrackedSession) -> int:
    """Return the time of the last renewal, or of the last data on the connection if it is later."""
    if tracked.connection is None:
        return tracked.last_contact_ns
    return max(tracked.last_contact_ns, tracked.connection.last_contact_ns)


class LeaseSchedule:
    """The times at which the sessions are checked next, in a heap.

    Rescheduling a check adds an entry, and leaves the old one in the heap. An entry is skipped as
    stale if its time or its attachment number no longer matches the session.
    """

    def __init__(self, sessions: Mapping[SessionId, TrackedSession]) -> None:
        self._sessions = sessions  # The node's sessions, which `TrackedSessions` keeps current.
        self._heap: list[_Entry] = []

        # The number of entries so far, which orders the entries that have the same due time.
        self._sequence = 0

        # Receives `next_due_ns` whenever a new entry is the earliest one.
        self.on_due: Callable[[int], None] = lambda _: None

    @property
    def next_due_ns(self) -> int:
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
        """Remove the entries of sessions that have ended or were reattached.

        They would otherwise stay until their deadlines, which can be up to a day later.
        """
        current: list[_Entry] = []
        for entry in self._heap:
            _, _, session, attachment = entry
            tracked = self._sessions.get(session)
            if tracked is not None and tracked.attachment == attachment:
                current.append(entry)

        self._heap = current
        heapq.heapify(self._heap)


class TrackedSessions:
    """The sessions that are attached to this node.

    Invariants: Every session has a check scheduled at or before its deadline. Every session that
    differs from the catalog is queued for the reconciler.
    """

    def __init__(self, propose: Callable[[Command], None], build_report: BuildReport) -> None:
        self._build_report = build_report
        self._propose = propose
        self._held: dict[str, TrackedSession] = {}
        # The sessions that may differ from the catalog, until `take_unchecked`.
        self._unchecked: list[SessionId] = []
        self.schedule = LeaseSchedule(self._held)
        # Starts a test that calls `record_port_test`. If None, a lost connection means death.
        self.test_port: Callable[[TrackedSession], None] | None = None

    def __len__(self) -> int:
        return len(self._held)

    def __iter__(self) -> Iterator[TrackedSession]:
        return iter(self._held.values())

    def find(self, session: str) -> TrackedSession | None:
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
            # This attachment may have been reported as suspect before the API handler got here.
            # Keep that state, because only a new attachment ends a silence.
            tracked.suspect = previous.suspect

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
        """Report the session of a broken connection as suspect, or as dead without a grace period.

        ``on_death`` is called as soon as the provider's port is known to be closed.
        """
        tracked = self._held.get(session)
        if tracked is None or tracked.connection is not connection:
            return  # Ignore the disconnect, because this connection no longer has the session.

        # A clean close comes from the client, so it counts as contact. A reset does not, because it
        # can come from a firewall or from the new owner of the client's address.
        tracked.last_contact_ns = latest_contact_ns(tracked) if connection.was_reset else now_ns
        tracked.connection = None

        until_ns = now_ns + min(tracked.grace_ns, tracked.ttl_ns)
        # Without a port test or a grace period, the lost connection alone counts as death.
        is_dead = self.test_port is None or tracked.grace_ns == 0
        tracked.suspect = SuspectState(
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
        suspect = tracked.suspect
        if self._held.get(tracked.id) is not tracked or suspect is None or suspect.is_dead:
            return

        if suspect.shows_death(host, state, now_ns):
            self.schedule.check_at(tracked, max(now_ns, suspect.grace_until_ns))
            if suspect.on_death is not None:
                suspect.on_death()

    def forget_connection(self, connection: SessionConnection, session: str) -> None:
        """Forget a connection that this node has closed. The session's lease keeps running."""
        tracked = self._held.get(session)
        if tracked is not None and tracked.connection is connection:
            tracked.last_contact_ns = latest_contact_ns(tracked)
            tracked.connection = None

    # Outages of this node

    def extend_all(self, for_ns: int, now_ns: int) -> None:
        """Extend every lease by the time for which the event loop was blocked."""
        for tracked in self._held.values():
            tracked.last_contact_ns = min(now_ns, latest_contact_ns(tracked) + for_ns)
            if tracked.suspect is not None:
                tracked.suspect.grace_until_ns += for_ns

    def renew_all(self, now_ns: int) -> None:
        """Restart all leases after a period in which clients could not renew them.

        A suspect session gets a full lease as its grace period, so that its client can reconnect.
        """
        for tracked in self._held.values():
            tracked.last_contact_ns = now_ns
            if tracked.suspect is not None:
                tracked.suspect.grace_until_ns = now_ns + tracked.ttl_ns
                self.schedule.check_at(tracked, tracked.suspect.grace_until_ns)

    # Checking the leases

    def tick(self, now_ns: int) -> None:
        """Ping idle clients, and report the sessions that are suspect or dead."""
        for tracked in self.schedule.pop_due(now_ns):
            self._check(tracked, now_ns)

    def _check(self, tracked: TrackedSession, now_ns: int) -> None:
        """Check one session. A report that was not committed is repeated at the next check."""
        tracked.last_contact_ns = latest_contact_ns(tracked)
        idle_ns = now_ns - tracked.last_contact_ns
        limit_ns = idle_limit_ns(tracked)
        if tracked.suspect is not None or idle_ns >= limit_ns:
            self._check_suspect(tracked, idle_ns, now_ns)
            return

        ping_interval_ns = tracked.ttl_ns // PINGS_PER_LEASE
        if tracked.connection is not None and idle_ns >= ping_interval_ns:
            tracked.connection.ping()
        # Pings are due at whole multiples of the interval after the last contact.
        next_ping_ns = (idle_ns // ping_interval_ns + 1) * ping_interval_ns
        self.schedule.check_at(tracked, tracked.last_contact_ns + min(next_ping_ns, limit_ns))

    def _check_suspect(self, tracked: TrackedSession, idle_ns: int, now_ns: int) -> None:
        """End a suspect session if its provider is dead. Otherwise, report it and test its port."""
        suspect = mark_suspect(tracked)
        retest_ns = min(max(idle_ns // 8, _RETEST_NS_MIN), _RETEST_NS_MAX)
        due_ns = now_ns + retest_ns
        is_in_grace = now_ns < suspect.grace_until_ns
        if is_in_grace:
            due_ns = min(due_ns, suspect.grace_until_ns)
        self.schedule.check_at(tracked, due_ns)

        if suspect.is_dead and not is_in_grace:
            has_lease_ended = idle_ns >= idle_limit_ns(tracked)
            why = "lease expired: its port is closed" if has_lease_ended else "connection lost"
            self._propose(Expire(tracked.id, tracked.attachment, why))
            return

        command = self._build_report(tracked.id, tracked.attachment, idle_ns // 1_000_000)
        # For a session without instances, the command is ``Expire``, which must not come early.
        is_early_expiry = is_in_grace and isinstance(command, Expire)
        if command is not None and not is_early_expiry:
            self._propose(command)

        if self.test_port is not None and not suspect.is_dead:
            self.test_port(tracked)


class Reconciler:
    """Starts and stops tracking sessions on the node named ``me``, as the catalog requires."""

    def __init__(self, me: str, sessions: TrackedSessions) -> None:
        self._me = me
        self._sessions = sessions
        # The sessions that wait for their API handlers, each with its deadline.
        self._delayed: deque[tuple[int, SessionId]] = deque()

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
        """Make a client attach again, because the catalog records its session as suspect.

        The report may come from the leader, while this node still has the client's connection.
        """
        tracked = self._sessions.find(session.id)
        has_attached_again = tracked is not None and tracked.attachment > session.attachment
        if session.node != self._me or has_attached_again:
            return

        self._reconcile(session.id, session, now_ns)
        tracked = self._sessions.find(session.id)
        assert tracked is not None, "a session of this node is tracked after it was reconciled"
        mark_suspect(tracked)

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
