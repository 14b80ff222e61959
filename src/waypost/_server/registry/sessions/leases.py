"""Track the leases of this node's sessions, and report each session as silent or dead.

The node that holds a client's connection detects whether the client is alive. Pings and renewals
therefore bypass the log and only update a timestamp. A heap orders the sessions by deadline, and a
session that was active in the meantime is rescheduled when it reaches the top.

A session is silent when its connection breaks or its lease ends, and only a new attachment ends
that. The node tests a silent provider's port (see ``port_evidence``). A firewall may have caused
the silence if the session had a connection that its client did not close.

The log determines which node owns a session. After the log or an API changes a session, the next
tick reconciles it with the catalog. A session has exactly one owner, and a connection is notified
when it loses its session.

All times use this node's monotonic clock. If the node stalls, every lease is extended by the length
of the stall, because the node could not receive renewals (Lifeguard, Dadgar et al., DSN 2018).

An *attachment* is the number that a session gets each time it is attached to a node. It lets the
node and the catalog ignore reports about an earlier attachment. To *reconcile* a session is to
start or stop tracking it, as the catalog requires.
"""

import heapq
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Final, Protocol

from waypost._consensus.core.contract import FOREVER
from waypost._protocol.native.commands import Command, Expire, Suspect
from waypost._protocol.native.wire import PINGS_PER_LEASE
from waypost._server.catalog.tables.sessions import LEASE_PREFIX, Session
from waypost._server.registry.sessions.port_evidence import PortEvidence, PortState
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
_STALE_MAX: Final = 1_024
"""The number of extra stale entries that are allowed before the heap is rebuilt.

This allowance prevents frequent rebuilds of a small heap.
"""


Report = Callable[[SessionId, Attachment, int], Suspect | Expire | None]
"""``catalog.leases.report_of_silence`` for the current catalog.

It takes a session, its attachment and its silence in milliseconds. It returns the command to
propose, or None if there is nothing new to report.
"""
Find = Callable[[SessionId], Session | None]
"""A function that looks up a session in the catalog by id."""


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
        """Notify the connection that its session has been silent for its whole lease."""
        ...

    def superseded(self, record: Record, by: int) -> None:
        """Notify the client that a new registration has replaced one of its instances.

        ``by`` is the incarnation of the new registration, and may equal the incarnation of
        ``record``.
        """
        ...


class _Silent(PortEvidence):
    """The state of a session that is silent."""

    grace_until_ns: int = 0
    """The time before which the session does not end."""
    on_death: Callable[[], None] | None = None


class OwnedSession:
    """The lease state of a session that this node owns."""

    __slots__ = (
        "attachment",
        "connection",
        "due_ns",
        "grace_ns",
        "id",
        "last_contact_ns",
        "origin",
        "silent",
        "ttl_ns",
    )

    def __init__(
        self, session: str, attachment: Attachment, ttl_ns: int, grace_ns: int, now_ns: int
    ) -> None:
        self.id = session
        self.attachment = attachment
        self.ttl_ns = ttl_ns
        self.grace_ns = grace_ns
        """How long the session outlives a broken connection.

        For a lease that is renewed by requests, it is the idle time after which the session becomes
        silent (see ``_trusted_ns``).
        """
        self.last_contact_ns = now_ns
        self.due_ns = now_ns
        """The time of the session's current heap entry."""
        self.connection: SessionConnection | None = None
        """The open connection of the client, or None if the session has none."""
        self.silent: _Silent | None = None
        """The state of the silence, or None while the session is not silent."""
        self.origin = ""
        """The client's address, which determines the addresses that the node may test."""


class OwnedSessions:
    """The sessions that this node owns.

    Invariants: Every session has a heap entry at or before its deadline. Every
    session that differs from the catalog is queued for reconciliation.
    """

    def __init__(self, me: str, propose: Callable[[Command], None], report: Report) -> None:
        self._me = me
        self._report = report
        self._propose = propose
        self._held: dict[str, OwnedSession] = {}
        self._unchecked: list[SessionId] = []
        """The sessions that the next ``reconcile_changed`` compares with the catalog."""
        self._left_to_apis: deque[tuple[int, SessionId]] = deque()
        """A queue of (deadline, session id) pairs for sessions that have recently changed.

        Reconciliation is delayed until the deadline, because an API handler may still be updating
        the session.
        """
        self._heap: list[tuple[int, int, str, Attachment]] = []
        """The checks to come, as (due time, push number, session id, attachment).

        Rescheduling adds an entry and leaves the old one in the heap. ``tick`` ignores a *stale*
        entry, whose time or attachment no longer matches the session.
        """
        self._pushes = 0
        """The number of entries so far, which orders the entries that have the same due time."""
        self.on_due: Callable[[int], None] = lambda _: None
        """A callback for ``next_due_ns``, whenever that becomes earlier."""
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

        first_check_after_ns = min(owned.ttl_ns // PINGS_PER_LEASE, _trusted_ns(owned))
        self._push(owned, owned.last_contact_ns + first_check_after_ns)
        return owned

    def renewed(self, owned: OwnedSession, now_ns: int, origin: str = "") -> None:
        """Record an explicit renewal, which also restores the origin after a restart."""
        owned.origin = owned.origin or origin
        owned.last_contact_ns = now_ns

    def ended(self, session: str) -> None:
        """Stop tracking a session that has ended or moved to another node."""
        self._held.pop(session, None)
        self._unchecked.append(session)  # A later log entry may have attached it again.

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
            in_catalog = None if session is None else session.attachment
            tracked = None if owned is None else owned.attachment
            if session is not None and session.node != self._me:
                self.moved(session_id)
            elif in_catalog != tracked:
                self._left_to_apis.append((now_ns + API_RESPONSE_NS, session_id))

        while self._left_to_apis and self._left_to_apis[0][0] <= now_ns:
            _, session_id = self._left_to_apis.popleft()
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
        owned.last_contact_ns = _last_contact(owned) if connection.was_reset else now_ns
        owned.connection = None

        until_ns = now_ns + min(owned.grace_ns, owned.ttl_ns)
        is_dead = self.test_port is None or owned.grace_ns == 0
        owned.silent = _Silent(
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
            _fall_silent(self._held[session.id])

    def port_tested(self, owned: OwnedSession, host: str, state: PortState, now_ns: int) -> None:
        """Record the state of a provider's port, and end the session if the provider has died."""
        silent = owned.silent
        if self._held.get(owned.id) is not owned or silent is None or silent.is_dead:
            return

        if silent.shows_death(host, state, now_ns):
            self._push(owned, max(now_ns, silent.grace_until_ns))
            if silent.on_death is not None:
                silent.on_death()

    def dismissed(self, connection: SessionConnection, session: str) -> None:
        """Let a session's lease run on after this node has closed its connection."""
        owned = self._held.get(session)
        if owned is not None and owned.connection is connection:
            owned.last_contact_ns = _last_contact(owned)
            owned.connection = None

    def stalled(self, for_ns: int, now_ns: int) -> None:
        """Extend every lease by the time for which the event loop was blocked.

        The node could not receive renewals during that time.
        """
        for owned in self._held.values():
            owned.last_contact_ns = min(now_ns, _last_contact(owned) + for_ns)
            if owned.silent is not None:
                owned.silent.grace_until_ns += for_ns

    def renew_all(self, now_ns: int) -> None:
        """Restart all leases after a period in which clients could not renew them."""
        for owned in self._held.values():
            owned.last_contact_ns = now_ns
            if owned.silent is not None:
                owned.silent.grace_until_ns = now_ns + owned.ttl_ns
                self._push(owned, owned.silent.grace_until_ns)

    @property
    def next_due_ns(self) -> int:
        """The time at which ``tick`` has something to do."""
        return self._heap[0][0] if self._heap else FOREVER

    def tick(self, now_ns: int) -> None:
        """Ping idle clients, and report the sessions that are silent or dead."""
        while self._heap and self._heap[0][0] <= now_ns:
            due_ns, _, session, attachment = heapq.heappop(self._heap)
            owned = self._held.get(session)
            if owned is not None and (owned.attachment, owned.due_ns) == (attachment, due_ns):
                self._check(owned, now_ns)

    def _check(self, owned: OwnedSession, now_ns: int) -> None:
        """Check one session. A report that was not committed is repeated at the next check."""
        owned.last_contact_ns = _last_contact(owned)
        idle_ns = now_ns - owned.last_contact_ns
        trusted_ns = _trusted_ns(owned)
        if owned.silent is not None or idle_ns >= trusted_ns:
            self._check_silent(owned, idle_ns, now_ns)
            return

        ping_interval_ns = owned.ttl_ns // PINGS_PER_LEASE
        if owned.connection is not None and idle_ns >= ping_interval_ns:
            owned.connection.ping()
        # Pings are due at whole multiples of the interval after the last contact.
        next_ping_ns = (idle_ns // ping_interval_ns + 1) * ping_interval_ns
        self._push(owned, owned.last_contact_ns + min(next_ping_ns, trusted_ns))

    def _check_silent(self, owned: OwnedSession, idle_ns: int, now_ns: int) -> None:
        """End a silent session if its provider is dead. Otherwise, report it and test its port."""
        silent = _fall_silent(owned)
        retest_ns = min(max(idle_ns // 8, _RETEST_NS_MIN), _RETEST_NS_MAX)
        due_ns = now_ns + retest_ns
        is_in_grace = now_ns < silent.grace_until_ns
        self._push(owned, min(due_ns, silent.grace_until_ns) if is_in_grace else due_ns)

        if silent.is_dead and not is_in_grace:
            has_lease_ended = idle_ns >= _trusted_ns(owned)
            why = "lease expired: its port is closed" if has_lease_ended else "connection lost"
            self._propose(Expire(owned.id, owned.attachment, why))
            return

        command = self._report(owned.id, owned.attachment, idle_ns // 1_000_000)
        must_wait = is_in_grace and isinstance(command, Expire)
        if command is not None and not must_wait:
            self._propose(command)

        if self.test_port is not None and not silent.is_dead:
            self.test_port(owned)

    def _push(self, owned: OwnedSession, at: int) -> None:
        """Schedule a session's next check for the time ``at``, in place of its earlier one."""
        self._pushes += 1
        owned.due_ns = at
        heapq.heappush(self._heap, (at, self._pushes, owned.id, owned.attachment))
        if self._heap[0][0] == at:
            self.on_due(at)
        if len(self._heap) > 4 * len(self._held) + _STALE_MAX:
            self._forget_stale()

    def _forget_stale(self) -> None:
        """Remove the heap entries of sessions that have ended or were reattached.

        Without this cleanup, each stale entry would stay in the heap until its deadline, which can
        be up to a day later.
        """
        current: list[tuple[int, int, str, Attachment]] = []
        for entry in self._heap:
            _, _, session, attachment = entry
            owned = self._held.get(session)
            if owned is not None and owned.attachment == attachment:
                current.append(entry)

        self._heap = current
        heapq.heapify(self._heap)


def _fall_silent(owned: OwnedSession) -> _Silent:
    """Mark a session as silent, and close its connection.

    The catalog may evict some instances of a silent session. The client notices that only when it
    attaches again, and closing the connection makes it do so.
    """
    connection = owned.connection
    owned.connection = None
    if owned.silent is None:
        owned.silent = _Silent(may_be_filtered=connection is not None)
    silent = owned.silent

    if connection is not None:
        connection.session_expired()
    return silent


def _trusted_ns(owned: OwnedSession) -> int:
    """Return how long a session may be idle before it becomes silent.

    That is normally its TTL. A lease that is renewed by requests may have a shorter grace period,
    after which its instance becomes suspect.
    """
    is_suspected_first = 0 < owned.grace_ns < owned.ttl_ns and owned.id.startswith(LEASE_PREFIX)
    return owned.grace_ns if is_suspected_first else owned.ttl_ns


def _last_contact(owned: OwnedSession) -> int:
    if owned.connection is None:
        return owned.last_contact_ns
    return max(owned.last_contact_ns, owned.connection.last_contact_ns)
